"""A forked child holds no port, connection or lock of its parent's hosts."""

import os
from contextlib import closing, contextmanager

import psutil
import pytest
import trio

from multiraft import DataDirInUse, ranges
from multiraft.backup import BackupWriter
from multiraft.kv.serve import open_kv
from multiraft.runtime.forks import Descriptor, close_on_fork
from multiraft.storage.files import OsFiles
from tests.kv.hosts import config
from tests.kv.test_resources import with_redis

pytestmark = pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")


@contextmanager
def idle_child():
    """Yields a fork of this process that has run its fork handlers."""
    reader, writer = os.pipe()
    if (pid := os.fork()) == 0:
        try:
            os.write(writer, b".")
            os.read(os.pipe()[0], 1)
        finally:
            os._exit(0)
    child = psutil.Process(pid)
    try:
        os.read(reader, 1)
        yield child
    finally:
        child.kill()
        child.wait()
        os.close(reader)
        os.close(writer)


def port_of(address):
    return int(address.rpartition(":")[2])


def ends(process):
    """The ports of its TCP sockets, as `("local", port)` and `("remote", port)`."""
    found = process.net_connections("tcp")
    return {("local", each.laddr.port) for each in found} | {
        ("remote", each.raddr.port) for each in found if each.raddr
    }


async def test_it_has_no_listener_or_connection_and_the_parent_keeps_serving(tmp_path):
    async with (
        with_redis(tmp_path / "a") as (a, redis),
        open_kv(config(tmp_path / "b"), join=[a.host.address]) as b,
        ranges.connect([b.http]) as client,
    ):
        await client.put(b"k", b"v")
        assert await trio.to_thread.run_sync(redis.get, "k") == b"v"
        dialed = [a.host.address, b.host.address, b.http]
        ours = {("remote", port_of(each)) for each in dialed}
        ours |= {("local", port_of(each)) for each in (*dialed, a.http, a.redis)}
        with trio.fail_after(60):
            while True:  # a connection that is just being made is inherited
                with idle_child() as child:
                    if ours <= ends(psutil.Process()) and not ours & ends(child):
                        break
                await trio.sleep(0.1)
        await client.put(b"k", b"w")
        assert await trio.to_thread.run_sync(redis.get, "k") == b"w"


def test_the_lock_of_a_data_directory_stays_with_the_parent_alone(tmp_path):
    """Otherwise a parent that was killed could not start again."""
    lock, alias = tmp_path.resolve() / "lock", tmp_path / "alias"
    unlock = OsFiles().lock(str(lock))
    alias.hardlink_to(lock)
    with idle_child() as child:
        assert str(lock) not in {each.path for each in child.open_files()}
        with pytest.raises(DataDirInUse, match="another process"):
            OsFiles().lock(str(alias))
    unlock()


def test_it_does_not_keep_a_backup_locked(tmp_path):
    with closing(BackupWriter(tmp_path)) as writer, idle_child():
        writer.close()
        BackupWriter(tmp_path, wait=False).close()


def test_it_keeps_a_file_that_has_the_number_of_a_closed_one(tmp_path):
    closed = close_on_fork(Descriptor(os.open(tmp_path, os.O_RDONLY)))
    closed.close()
    with open(tmp_path.resolve() / "own", "w") as file, idle_child() as child:
        assert file.name in {each.path for each in child.open_files()}
