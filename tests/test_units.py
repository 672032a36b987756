"""Sizes take units wherever a user types one, and only numbers are stored."""

import httpx
import pytest
import trio

from multiraft import ConfigError, HostConfig, open_host
from multiraft.cli import main
from multiraft.cli.lab.sweep import Numbers
from multiraft.cluster import ClusterConfig, open_cluster
from multiraft.cluster.model.settings import Settings
from multiraft.kv.config import load_serve_config
from multiraft.units import parse_size
from tests.api.programs import Ledger


@pytest.mark.parametrize(
    ("text", "size"),
    [
        ("256KiB", 256 << 10),
        (" 64\u00a0mib ", 64 << 20),
        ("1.5Gi", 3 << 29),
        ("0.1KiB", 102),
        ("4.35MB", 4_350_000),
        ("1_000kB", 10**6),
        ("1TiB", 1 << 40),
        ("0B", 0),
        ("4096", 4096),
    ],
)
def test_a_size_is_read(text, size):
    assert parse_size(text, "x") == size


@pytest.mark.parametrize(
    "text", ["", "MiB", "-1KiB", "1,5GiB", "1.5", "0.0001KiB", "1e3", "1 KiB 2", "3 bits", "9" * 5000, "64M"]
)
def test_what_is_no_size_is_refused(text):
    with pytest.raises(ConfigError, match=r"^split_bytes: .*(not a size|whole number|64MiB .* or 64MB)"):
        parse_size(text, "split_bytes")


def test_files_variables_and_flags_take_units(tmp_path):
    path = tmp_path / "host.toml"
    path.write_text('data_dir = "d"\nlisten = "127.0.0.1:1"\ncache_bytes = "1GiB"\n')
    host = load_serve_config(path, {"MULTIRAFT_SEGMENT_BYTES": "8 MiB"}).host
    assert (host.cache_bytes, host.segment_bytes) == (1 << 30, 8 << 20)
    with pytest.raises(ConfigError, match="segment_bytes: 1024 is below the minimum"):
        load_serve_config(path, {"MULTIRAFT_SEGMENT_BYTES": "1KiB"})
    path.write_text("cache_bytes = 1GiB\n")
    with pytest.raises(ConfigError, match='needs quotes, as in cache_bytes = "1GiB"'):
        load_serve_config(path)
    assert Numbers(0, sizes=True).convert("16,4KiB", None, None) == (16, 4096)


def test_the_table_refuses_a_unit_as_earlier_releases_do():
    """Otherwise one entry would leave hosts with different settings."""
    with pytest.raises(ConfigError):
        Settings().changed({"split_bytes": "1MiB"})


async def test_cluster_settings_and_group_limits_take_units(tmp_path):
    def config(name):
        return HostConfig(data_dir=tmp_path / name, listen="127.0.0.1:0", http="127.0.0.1:0")

    async with (
        open_cluster(ClusterConfig(host=config("a")), lambda _: Ledger()) as cluster,
        open_host(config("b"), lambda _: Ledger()) as host,
        httpx.AsyncClient(trust_env=False, verify=False, timeout=30) as client,
    ):
        http = cluster.host.http_address
        assert (await cluster.configure(split_bytes="256KiB")).split_bytes == 256 << 10
        answer = await client.post(f"http://{http}/admin/cluster/settings", json={"split_bytes": "2MB"})
        assert answer.json()["settings"]["split_bytes"] == 2_000_000
        for text, status in (("3MiB", 0), ("4M", 2)):
            words = ["cluster", "set", f"split_bytes={text}", "--host", http]
            assert await trio.to_thread.run_sync(main.run, words) == status
        assert cluster.status().settings.split_bytes == 3 << 20

        limits = {"max_proposal_bytes": "2KiB"}
        await client.post(f"http://{host.http_address}/admin/groups", json={"id": 1, "limits": limits})
        await host.create_group(2, **limits)
        assert [each.meta.limits for each in host.groups.values()] == [{"max_proposal_bytes": 2048}] * 2
