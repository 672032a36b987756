"""What orchestrators ask without credentials."""

from __future__ import annotations

from pathlib import Path

import httpx
import pytest
import trio

from multiraft import Member
from multiraft.admin.serve import open_door
from multiraft.kv.serve import open_kv
from tests.admin.hosts import config, served

TOKEN = "an-admin-token-of-some-length"


@pytest.mark.parametrize("settings", [{}, {"http": "0.0.0.0:0", "admin_token": TOKEN}])
async def test_probes_need_no_credentials_and_a_quorum_is_part_of_being_ready(
    tmp_path: Path, settings: dict[str, str]
) -> None:
    async with served(config(tmp_path, **settings)) as each:
        url = f"http://127.0.0.1:{str(each.host.http_address).rpartition(':')[2]}"
        assert (await each.client.get(f"{url}/health")).status_code == 200
        ready = await each.client.get(f"{url}/ready")
        assert (ready.status_code, ready.json()) == (200, {"ready": True, "reasons": []})
        await each.host.create_group(5, [Member(1, each.host.address), Member(2, "127.0.0.1:9")])
        ready = await _until(each.client, f"{url}/ready", 503)
        assert ready.json() == {"ready": False, "reasons": ["1 group without a leader"]}
        assert (await each.client.get(f"{url}/health")).status_code == 200
        await each.host.remove_group(5)
        await _until(each.client, f"{url}/ready", 200)


async def test_a_host_that_starts_is_alive_and_not_ready(tmp_path: Path) -> None:
    """A probe for life that gets no answer meanwhile would kill hosts that start slowly, for ever."""
    async with (
        open_door(config(tmp_path)) as door,
        httpx.AsyncClient(trust_env=False, verify=False) as client,
    ):
        assert (await client.get(f"http://{door.address}/health")).status_code == 200
        ready = await client.get(f"http://{door.address}/ready")
        assert (ready.status_code, ready.json()["reasons"]) == (503, ["the host is starting"])
        assert (await client.head(f"http://{door.address}/ready")).content == b""


async def _until(client: httpx.AsyncClient, url: str, status: int) -> httpx.Response:
    with trio.fail_after(10):
        while (answer := await client.get(url)).status_code != status:  # noqa: ASYNC110 - a host's state
            await trio.sleep(0.05)
        return answer


async def test_an_event_source_gets_no_status_that_would_close_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def check(address: str) -> None:
        async with httpx.AsyncClient(trust_env=False, verify=False, timeout=30) as client:
            plain = await client.get(f"http://{address}/changes")
            stream = await client.get(f"http://{address}/changes", headers={"Accept": "text/event-stream"})
        assert (plain.status_code, stream.status_code) == (503, 200)
        assert stream.headers["Content-Type"] == "text/event-stream"
        assert stream.text == f"event: failed\ndata: {plain.text}\n\n"

    monkeypatch.setattr("multiraft.admin.front.WAIT_S", 0.01)
    async with open_door(config(tmp_path)) as door:
        await check(door.address)
    monkeypatch.undo()
    async with open_kv(config(tmp_path)) as store:
        store.host.dismissed = "it was removed"
        await check(store.http)
