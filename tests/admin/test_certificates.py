"""Expiry warnings, reloading without a restart, and probes beside mutual TLS."""

from datetime import UTC, datetime, timedelta

import httpx
import pytest
import trio
import trustme
from structlog.testing import capture_logs

from multiraft.kv.config import RedisPort, members_of
from multiraft.kv.serve import open_kv
from multiraft.transport import tls
from multiraft.transport.certificates import Expiry
from multiraft.transport.tls import load_tls
from tests.kv.hosts import config, free_addresses
from tests.transport.certificates import make_files

DAY = 86400


@pytest.fixture(autouse=True)
def fast_polls(monkeypatch):
    monkeypatch.setattr(tls, "POLL_S", 0.02)


async def get(address, path, files=None):
    context = files is not None and load_tls(files).client
    async with httpx.AsyncClient(verify=context, trust_env=False, timeout=30) as client:
        return await client.get(f"{'https' if files else 'http'}://{address}{path}")


async def health_when(host, condition):
    with trio.fail_after(60):
        while not condition(health := await host.health()):  # noqa: ASYNC110 - there is no event for it
            await trio.sleep(0.02)
    return health


@pytest.mark.parametrize(
    ("lifetime", "left", "word"),
    [(365, 31, None), (365, 29, "expires"), (365, -1, "expired"), (1, 0.3, None), (1, 0.2, "expires")],
)
def test_warning_period_follows_the_lifetime(lifetime, left, word):
    warning = Expiry("tls.cert", "a.pem", 0, lifetime * DAY).warning((lifetime - left) * DAY)
    assert word in warning if word else warning is None


async def test_client_ports_warn_and_reload(tmp_path):
    old, new = trustme.CA(), trustme.CA()
    files = make_files(tmp_path / "host", old)
    issued = old.issue_cert("127.0.0.1", not_after=datetime.now(UTC) + timedelta(days=3))
    issued.cert_chain_pems[0].write_to_path(files.cert)
    issued.private_key_pem.write_to_path(files.key)
    old_client = make_files(tmp_path / "old", old, trusts=(old, new))
    new_client = make_files(tmp_path / "new", new)
    with capture_logs() as logs:
        async with open_kv(
            config(tmp_path / "data", http_tls=files), redis=RedisPort(address="127.0.0.1:0")
        ) as served:
            (warning,) = (await get(served.http, "/admin/health", old_client)).json()["warnings"]
            assert warning.startswith(f"http_tls.cert: a certificate in {files.cert} expires")
            page = (await get(served.http, "/metrics", old_client)).text
            left = page.partition('multiraft_certificate_expiry_seconds{setting="http_tls.cert"}')[2].split()[
                0
            ]
            assert 2 * DAY < float(left) <= 3 * DAY

            await trio.Path(files.key).write_bytes(await trio.Path(new_client.key).read_bytes())
            await health_when(served.host, lambda health: "is not the key" in health.warnings[0])
            assert (await get(served.http, "/health", old_client)).is_success

            make_files(tmp_path / "host", new)
            await health_when(served.host, lambda health: not health.warnings)
            assert (await get(served.http, "/health", new_client)).is_success
            with pytest.raises(httpx.TransportError):
                await get(served.http, "/health", old_client)
            port, context = int(served.redis.rpartition(":")[2]), load_tls(new_client).client
            async with await trio.open_ssl_over_tcp_stream("127.0.0.1", port, ssl_context=context) as redis:
                await redis.send_all(b"PING\r\n")
                assert await redis.receive_some() == b"+PONG\r\n"
    assert [each.get("reason") for each in logs].count(warning) == 1


@pytest.mark.slow
async def test_hosts_connect_once_expired_certificates_are_replaced(tmp_path):
    authority = trustme.CA()
    files = make_files(tmp_path / "tls", authority, expired=True)
    addresses = free_addresses(2)
    one, two = (
        open_kv(config(tmp_path / each, listen=each, tls=files), members=members_of(addresses))
        for each in addresses
    )
    async with one as served, two:
        assert "expired on 2001-01-01" in (await served.host.health()).warnings[0]
        make_files(tmp_path / "tls", authority)
        health = await health_when(served.host, lambda health: health.groups and health.verdict == "healthy")
        assert not health.warnings
        make_files(tmp_path / "tls", authority, expired=True)
        await health_when(served.host, lambda health: health.warnings and health.verdict == "degraded")


@pytest.mark.parametrize("quorum", [True, False])
async def test_probe_port_reports_readiness_and_serves_nothing_else(tmp_path, quorum):
    probe, listen, absent = free_addresses(3)
    files = make_files(tmp_path / "tls", trustme.CA())
    settings = config(tmp_path / "data", listen=listen, http_tls=files, probe_http=probe)
    async with open_kv(settings, members=members_of([listen] if quorum else [listen, absent])):
        assert (await get(probe, "/health")).status_code == 200
        with trio.fail_after(60):
            while (await get(probe, "/ready")).status_code != (200 if quorum else 503):  # noqa: ASYNC110
                await trio.sleep(0.02)
        for path in ("/kv", "/admin/status", "/metrics", "/"):
            assert (await get(probe, path)).status_code == 404
