"""Data directories and backups say whose they are, and how their ranges came about."""

from contextlib import ExitStack

import pytest
import trio

from multiraft import ClusterMismatch, ConfigError, HostConfig, sync
from multiraft.cli import range_backup
from multiraft.cli.main import run
from multiraft.cli.ports import free_ports
from multiraft.cluster import ClusterConfig, admin, open_node
from multiraft.cluster.control.provisioning import Provisioning
from multiraft.kv.ownership import claim_for_machines
from multiraft.label import FILE, MACHINES, Label, read_label, write_label
from tests.served.hosts import until
from tests.served.machines import Tally

pytestmark = pytest.mark.slow


def config(folder, listen="127.0.0.1:0", **options):
    host = HostConfig(data_dir=folder, listen=listen, http="127.0.0.1:0", drain_s=0)
    return ClusterConfig(host=host, **options)


def machines(folder, **options):
    return sync.open_cluster(config(folder, **options), Tally)


def database(folder, **options):
    return sync.open_database(config(folder, **options))


def back_up(opened, folder, *flags, status=0):
    host = getattr(opened, "cluster", opened).host
    assert run(["backup", str(folder), "--host", host.http_address, *flags]) == status
    return str(folder)


def refused(opening, text, error=ConfigError):
    with pytest.raises(error, match=text), opening:
        pass


def layout(cluster):
    table = cluster._target.router.table
    return (
        table.allocation.explicit,
        table.allocation.vacant,
        {*filter(table.allocation.is_fixed, table.groups)},
    )


@pytest.mark.parametrize(
    ("ranges", "end", "how"),
    [
        *((ranges, end, "plain") for ranges in ("auto", "explicit") for end in (None, b"z")),
        *(
            (ranges, None, how)
            for ranges in ("auto", "explicit")
            for how in ("per-group", "interrupted", "unlabelled")
        ),
    ],
)
def test_restored_ranges_stay_apart(tmp_path, monkeypatch, ranges, end, how):
    with machines(tmp_path / "a", ranges=ranges, boundaries=[b"g"] * (ranges == "auto")) as cluster:
        cluster.drop_range(b"g")
        for keys in ((b"", b"g"), (b"g", b"m"), (b"m", end)):
            cluster.create_range(*keys)
        cluster.propose(b"m", b"")
        saved = back_up(cluster, tmp_path / "saved", *["--per-group"] * (how == "per-group"))
        before = layout(cluster)
    if how == "unlabelled":
        (tmp_path / "saved" / FILE).unlink()
    if how == "interrupted":
        with monkeypatch.context() as patch:
            patch.setattr(Provisioning, "allocate", lambda *_, **__: 1 / 0)
            refused(machines(tmp_path / "b", restore=saved), "zero", ZeroDivisionError)
        saved = None
    for _ in range(2):  # the second time from the directory group's snapshot
        with machines(tmp_path / "b", restore=saved) as cluster:
            until(lambda: cluster._target.router.table.complete)
            assert (layout(cluster), cluster.query(b"m", b"m")) == (before, 1)
            directory = cluster.host.group(2**63 - 1)
            if ranges == "auto":
                assert cluster._target.router.table.allocation.dropped
            directory.snapshot()
    label = read_label(tmp_path / "b")
    assert label == Label(MACHINES, ranges=ranges, restored=(label.restored[0], str(tmp_path / "saved")))


def test_a_range_that_is_created_during_a_backup_is_saved_as_created(tmp_path, monkeypatch):
    def replace_and_fetch(self, key, staging):
        cluster.drop_range(b"")
        created.append(cluster.create_range(b"", None))
        return fetch(self, key, staging)

    fetch, created = range_backup.RangeBackup._fetch, []
    monkeypatch.setattr(range_backup.RangeBackup, "_fetch", replace_and_fetch)
    with machines(tmp_path / "a") as cluster:
        assert read_label(back_up(cluster, tmp_path / "saved")).created == tuple(created)


@pytest.mark.parametrize("flags", [(), ("--per-group",)])
@pytest.mark.parametrize(("right", "wrong"), [(machines, database), (database, machines)])
def test_a_refused_start_can_be_corrected(tmp_path, right, wrong, flags):
    a, b = tmp_path / "a", tmp_path / "b"
    with right(a, application="shop") as opened:
        saved = back_up(opened, tmp_path / "saved", *flags)
    refused(wrong(a), "belongs to")
    refused(right(a, application="bank"), "'shop', not 'bank'")
    refused(right(b, application="bank", restore=saved), "'shop', not 'bank'")
    refused(wrong(b, restore=saved), "--machines")
    (tmp_path / "saved" / FILE).write_text("{}")
    assert run(["verify", saved]) != 0
    (tmp_path / "saved" / FILE).unlink()
    refused(wrong(b, restore=saved), "--machines")
    assert not b.exists()
    for _ in range(2):
        with right(b, application="shop", restore=saved):
            assert read_label(b).restored[1] == saved


def test_an_application_is_named_renamed_and_rolled_back(tmp_path):
    listen = f"127.0.0.1:{free_ports(1)[0]}"
    for names in ((), "shop", ["mall", "shop"], "mall", "shop", ()):
        with machines(tmp_path / "a", listen=listen, application=names) as cluster:
            cluster.propose(b"a", b"")
    with machines(tmp_path / "a", listen=listen) as cluster:
        join = [cluster.host.address]
        refused(machines(tmp_path / "b", application="bank", join=join), "not 'bank'", ClusterMismatch)
        with machines(tmp_path / "b", application="mall", join=join) as other:
            assert other.query(b"a", b"a") == 6
    assert read_label(tmp_path / "b").application == ("mall", "shop")


def test_another_factory_of_the_same_package_is_refused_unless_it_gives_the_former_name(tmp_path):
    listen = f"127.0.0.1:{free_ports(1)[0]}"
    with machines(tmp_path, listen=listen, application="app:Users") as cluster:
        cluster.propose(b"a", b"")
    refused(machines(tmp_path, listen=listen, application="app:Orders"), "add 'app:Users'")
    assert read_label(tmp_path).application == ("app:Users",)
    for names in (["app:People", "app:Users"], "app:People", "app:Users"):
        with machines(tmp_path, listen=listen, application=names) as cluster:
            assert cluster.query(b"a", b"a") == 1


def test_a_factory_moves_to_another_package_and_back(tmp_path):
    claim_for_machines(tmp_path, "old:A", ["old:A"], has_started=True)
    with pytest.raises(ConfigError, match="--application old:"):
        claim_for_machines(tmp_path, "new:A", ["new:A"])
    claim_for_machines(tmp_path, "new:A", ["new:A", "old:A"], has_started=True)
    write_label(tmp_path, Label(MACHINES, ("new:A", "old:A")))
    claim_for_machines(tmp_path, "old:A", ["old:A"])


async def test_peers_wait_until_the_one_of_another_application_is_corrected(tmp_path):
    async def serve(at, name):
        def report(reason):
            if "runs the application" in reason:
                waits[at].set()

        wanted = config(tmp_path / str(at), peers[at], peers=peers, application=name)
        async with open_node(wanted, Tally, report=report):
            started[at].set()
            await trio.sleep_forever()

    peers = [f"127.0.0.1:{port}" for port in free_ports(2)]
    waits, started = ([trio.Event(), trio.Event()] for _ in range(2))
    async with trio.open_nursery() as first:
        first.start_soon(serve, 0, "shop")
        for name, events in (("bank", waits), ("shop", started)):
            async with trio.open_nursery() as second:
                second.start_soon(serve, 1, name)
                for event in events:
                    await event.wait()
                second.cancel_scope.cancel()
        first.cancel_scope.cancel()


def test_no_backup_through_a_removed_host_succeeds(tmp_path):
    with machines(tmp_path / "a", ranges="explicit") as cluster, ExitStack() as stack:
        cluster.configure(copies=1)
        removed = stack.enter_context(machines(tmp_path / "b", join=[cluster.host.address]))
        cluster.drain(2)
        cluster.remove_host(2)
        until(lambda: removed._target.host.dismissed)
        cluster.create_range(b"a", b"b")
        back_up(removed, tmp_path / "saved", status=1)
        back_up(removed, tmp_path / "saved", "--per-group", status=3)


def test_a_plain_host_restores_a_range_without_its_receipts(tmp_path):
    with machines(tmp_path / "a") as cluster:
        cluster.propose(b"a", b"", idempotency_key="once")
        saved = back_up(cluster, tmp_path / "saved")
    with sync.open_host(config(tmp_path / "b").host, Tally) as host:
        assert host.restore_group(1, snapshot=f"{saved}/1.snap").query(b"a") == 1
    with machines(tmp_path / "c", restore=saved) as cluster:
        assert cluster.propose(b"a", b"", idempotency_key="once") == 1


def test_a_host_that_knows_no_label_is_backed_up_without_one(tmp_path, monkeypatch):
    def as_in_0_4(_):
        raise admin._bad("give nothing, a key in hexadecimal digits, or an export's address, name and offset")

    monkeypatch.setattr(admin, "label_for_groups", as_in_0_4)
    with machines(tmp_path / "a") as cluster:
        assert read_label(back_up(cluster, tmp_path / "saved", "--per-group")) is None


def test_a_running_host_restores_no_backup_of_another_application(tmp_path, capsys):
    with machines(tmp_path / "a", application="shop", ranges="explicit") as cluster:
        group = cluster.create_range(b"", None)
        saved = back_up(cluster, tmp_path / "saved")
    with machines(tmp_path / "b", application="bank") as cluster:
        for command in (["restore", saved], ["recover", "restore", "1", f"--snapshot={saved}/{group}.snap"]):
            assert run([*command, "--host", cluster.host.http_address]) == 1
            assert "'shop', not 'bank'" in "".join(capsys.readouterr())
