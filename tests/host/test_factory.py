"""Which factories get the data directory, and when their store is open."""

from functools import cache, partial, update_wrapper, wraps

import pytest
import trio

from multiraft import ConfigError, DataDirInUse, HostConfig, open_host
from multiraft.cluster import ClusterConfig, open_cluster
from multiraft.engine.host.factory import load_factory, opened_factory
from multiraft.ranges import open_database
from multiraft.ranges.state.shared import SharedState
from multiraft.storage.files import OsFiles
from tests.served.machines import Tally


def is_locked(folder):
    try:
        OsFiles().lock(f"{folder}/lock")()
    except DataDirInUse:
        return True
    return False


def config(folder, **fields):
    return HostConfig(data_dir=str(folder), listen="127.0.0.1:0", segment_bytes=1 << 16, **fields)


@pytest.mark.parametrize("http", [None, "127.0.0.1:0"])
@pytest.mark.parametrize(
    "opener", [open_host, lambda host, store: open_cluster(ClusterConfig(host=host), store)]
)
async def test_a_store_is_open_only_under_the_lock(tmp_path, opener, http):
    calls, opened = [], partial(opener, config(tmp_path, http=http))

    class Store:
        def __init__(self, data_dir):
            calls.append(("open", is_locked(data_dir)))

        def __call__(self, group):
            return Tally(group)

        def close(self):
            calls.append(("close", is_locked(tmp_path)))

    with pytest.raises(ConfigError, match="FileNotFoundError"):
        async with opened(lambda data_dir: (data_dir / "missing").read_text()):
            pass
    with trio.CancelScope() as scope:
        async with opened(Store):
            with pytest.raises(DataDirInUse):
                async with opened(Store):
                    pass
            scope.cancel()
    assert calls == [("open", True), ("close", True)]
    assert not is_locked(tmp_path)


@pytest.mark.plain
async def test_the_database_closes_under_the_lock(tmp_path, monkeypatch):
    close, locked = SharedState.close, []
    monkeypatch.setattr(SharedState, "close", lambda self: (close(self), locked.append(is_locked(tmp_path))))
    async with open_database(ClusterConfig(host=config(tmp_path))) as db:
        await db.put(b"a", b"1")
    assert locked == [True]


def make(group, data_dir):
    return group, data_dir


def store(data_dir):
    return partial(make, data_dir=data_dir)


def logged(function):
    return wraps(function)(lambda *args, **kwargs: function(*args, **kwargs))


class Decorated:
    @logged
    def make(self, group, data_dir):
        return group, data_dir

    @logged
    def store(self, data_dir):
        return store(data_dir)


SUPPLYING = [
    wraps(make)(lambda number: make(number, "own")),
    wraps(make)(lambda group, data_dir="own": make(group, data_dir)),
    wraps(make)(lambda *args: make(*args, "own")),
    wraps(make)(lambda *args, **kwargs: make(*args, data_dir="own", **kwargs)),
    wraps(store)(lambda group_id: store("own")(group_id)),
    update_wrapper(partial(make, data_dir="own"), make),
]
PASSING = [
    make,
    store,
    cache(make),
    wraps(store)(lambda path: store(path)),
    wraps(store)(lambda data_dir=None: store(data_dir)),
    Decorated().make,
    Decorated().store,
]


@pytest.mark.parametrize("decorate", [lambda factory: factory, logged])
@pytest.mark.parametrize("factory", [*SUPPLYING, *PASSING])
def test_a_wrapper_gets_the_directory_unless_it_supplies_one(tmp_path, monkeypatch, factory, decorate):
    monkeypatch.setattr("multiraft.engine.host.factory.load_callable", lambda *_: decorate(factory))
    with opened_factory(load_factory("app:machines", "machines"), str(tmp_path)) as machines:
        assert machines(7) == (7, "own" if factory in SUPPLYING else tmp_path)
