"""The setting for the cache of a served host's rows."""

from multiraft import sync
from tests.processes.launcher import serve_hosts
from tests.served.hosts import wait_ready


def test_a_served_host_has_the_cache_that_it_is_given(tmp_path):
    with serve_hosts(tmp_path, 1) as (host,):
        host.start(env={"MULTIRAFT_KV_ROCKSDB_CACHE_BYTES": "3MiB"})
        wait_ready(host)
        with sync.connect([host.http]) as db:
            db.put(b"key", b"value")
        host.stop()
    (log,) = tmp_path.rglob("kv/LOG")
    assert f"capacity : {3 << 20}\n" in log.read_text()
