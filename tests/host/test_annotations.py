"""The application's annotations may name imports under `TYPE_CHECKING`, wherever its code is taken."""

import inspect

import pytest

from multiraft import HostConfig, sync
from multiraft.cli.lab.user_code import load_setup, load_workload
from multiraft.cluster import ClusterConfig
from multiraft.engine.host.factory import load_factory, opened_factory
from multiraft.testing import check_cluster, check_machine
from tests.host import typed_app

APP = typed_app.__name__
MACHINES = ["Counter", "DataclassCounter", "AttrsCounter"]


@pytest.fixture
def config(tmp_path):
    return HostConfig(data_dir=str(tmp_path), listen="127.0.0.1:0", segment_bytes=1 << 16)


def test_the_annotations_of_the_application_cannot_be_evaluated():
    """Otherwise the other tests would show nothing."""
    with pytest.raises(NameError):
        inspect.signature(typed_app.Counter)


@pytest.mark.parametrize("name", [*MACHINES, "Store", "in_directory", "wrapped", "cached", "bound"])
def test_every_form_of_a_factory_is_loaded_and_makes_machines(tmp_path, name):
    with opened_factory(load_factory(f"{APP}:{name}", "machines"), str(tmp_path)) as machines:
        assert machines(7).group_id == 7


def test_a_workload_and_its_setup_are_loaded():
    assert load_workload(f"{APP}:call") is typed_app.call
    assert load_setup(f"{APP}:call") is typed_app.call_setup


@pytest.mark.parametrize("name", MACHINES)
def test_check_machine_takes_it(name):
    check_machine(getattr(typed_app, name), [(b"key", b"1")] * 3, queries=[None], seeds=1)


@pytest.mark.slow
def test_check_cluster_takes_it():
    check_cluster(typed_app.in_directory, typed_app.workload, seeds=1, seconds=1)


@pytest.mark.timing
def test_open_host_takes_it(config):
    with sync.open_host(config, machines=typed_app.in_directory) as host:
        group = host.create_group(1)
        group.propose(b"")
        assert group.query(None) == 1


@pytest.mark.timing
def test_open_cluster_takes_it(config):
    with sync.open_cluster(ClusterConfig(host=config), typed_app.Store) as cluster:
        cluster.propose(b"key", b"")
        assert cluster.query(b"key", None) == 1


@pytest.mark.timing
def test_the_database_takes_functions_and_transactions(config):
    with sync.open_database(ClusterConfig(host=config), [typed_app.append]) as db:
        db.call(typed_app.append, b"key", [b"a", b"b"])
        assert db.transact(typed_app.read, [b"key"], idempotency_key="once") == b"ab"
