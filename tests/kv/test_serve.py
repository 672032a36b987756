"""Hosts of the store together: replication, restarts, and what keeps a host from serving."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
import threading
import time
from collections import namedtuple
from collections.abc import Iterator
from contextlib import AsyncExitStack, contextmanager
from functools import partial
from pathlib import Path

import attrs
import cbor2
import httpx
import pytest
import trio

from multiraft.cli.status import verdict_line
from multiraft.config import HostConfig
from multiraft.errors import AddressInUse, ConfigError, NotMember, StateMachineFailed
from multiraft.kv.config import RedisPort, members_of
from multiraft.kv.ranges import Ranges
from multiraft.kv.serve import open_kv
from multiraft.messages import Envelope, Hello, Lane
from multiraft.ranges.machine import apply
from multiraft.ranges.model import commands
from multiraft.ranges.state.rocks import Database
from multiraft.types import Member
from tests.host.helpers import until
from tests.kv.hosts import catch_up, config, free_addresses, open_one, three_hosts, wait_ready

# --- one host --------------------------------------------------------------------------------


@pytest.mark.slow
async def test_data_survives_a_restart(tmp_path: Path) -> None:
    async with open_one(tmp_path, listen=(listen := free_addresses(1)[0])) as (_, client):
        await wait_ready(client)
        for key in "ahq":
            assert (await client.put(f"/kv/{key}", content=key.encode())).status_code == 204
        before = (await client.get("/admin/status")).json()
    assert (tmp_path / "kv" / "CURRENT").exists()
    async with open_one(tmp_path, listen=listen) as (_, client):
        await wait_ready(client)
        assert [(await client.get(f"/kv/{key}")).content for key in "ahq"] == [b"a", b"h", b"q"]
        after = (await client.get("/admin/status")).json()
    assert [group["id"] for group in after["groups"]] == [group["id"] for group in before["groups"]]
    for earlier, later in zip(before["groups"], after["groups"], strict=True):
        assert later["applied"] > earlier["applied"], "entries were not lost"


async def test_the_first_request_is_served_however_slow_the_disk_is(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sync = os.fdatasync

    def slowly(descriptor: int) -> None:
        time.sleep(0.05)
        sync(descriptor)

    monkeypatch.setattr(os, "fdatasync", slowly)
    async with open_one(tmp_path) as (_, client):
        assert (await client.put("/kv/a", content=b"1")).status_code == 204


async def test_who_asks_how_a_host_is_hears_that_it_serves_nothing_yet(tmp_path: Path) -> None:
    """Its groups wait for another host, so there are none that could be unwell."""
    listen = free_addresses(2)
    async with open_one(tmp_path, listen=listen[0], members=members_of(listen)) as (_, client):
        with trio.fail_after(20):
            line = ""
            while listen[1] not in line:  # it has to be asked first
                await trio.sleep(0.05)
                line = verdict_line((await client.get("/admin/health")).json())
        assert line.startswith("FAILING: waiting to bootstrap: ")
        assert (await client.get("/ready")).status_code == 503


async def test_a_busy_address_is_a_clear_error(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        settings = HostConfig(data_dir=str(tmp_path / "a"), listen="127.0.0.1:0", http=address)
        with pytest.raises(AddressInUse, match=address):
            async with open_kv(settings):
                pass
        redis = RedisPort(address=address)
        with pytest.raises(AddressInUse, match=f"kv.redis: cannot listen on {address}"):
            async with open_one(tmp_path / "a", redis=redis):
                pass
    assert not (tmp_path / "a").exists(), "nothing was made"


async def test_a_host_without_http_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigError) as caught:
        async with open_kv(HostConfig(data_dir=str(tmp_path), listen="127.0.0.1:0")):
            pass
    assert caught.value.field == "http"


async def test_a_host_that_is_no_member_is_refused(tmp_path: Path) -> None:
    with pytest.raises(NotMember):
        async with open_kv(config(tmp_path), members=[Member(1, "127.0.0.1:1")]):
            pass


@pytest.mark.slow
async def test_one_more_host_joins_the_groups_of_the_first(tmp_path: Path) -> None:
    """It makes none of its own, says what it waits for, and finds its groups again after a restart. How many
    there are, and with which keys, it learns from the first."""
    listen = free_addresses(1)[0]
    async with open_one(tmp_path / "a") as (first, client):
        await wait_ready(client)
        await client.put("/kv/a", content=b"1")
        for joined in (False, True):
            settings = config(tmp_path / "b", listen=listen)
            async with (
                open_kv(settings, join=True) as second,
                httpx.AsyncClient(
                    base_url=f"http://{second.http}", trust_env=False, verify=False, timeout=30
                ) as other,
            ):
                if not joined:
                    assert not second.host.groups
                    answer = await other.get("/kv/a")
                    assert (answer.status_code, answer.json()["error"]) == (503, "starting")
                    assert "multiraft join" in answer.json()["reason"]
                    for group in (1, 2, 3):
                        body = {"via": first.host.address}
                        answer = await other.post(f"/admin/groups/{group}/join", json=body)
                        assert answer.status_code == 200, answer.text
                await wait_ready(other)
                assert (await other.get("/kv/a")).content == b"1"


@pytest.mark.slow
async def test_what_a_store_began_with_does_not_matter_later(tmp_path: Path) -> None:
    """Its groups know their keys, which are others by then: they divide and unite."""
    listen = free_addresses(1)[0]
    async with open_one(tmp_path, listen=listen) as (served, client):
        await wait_ready(client)
        for key in "ahq":
            await client.put(f"/kv/{key}", content=key)
        new = await served.host.group(2).split(b"", at=b"h")
        groups = {1, 2, 3, new.id}
    for other in (Ranges([b"g", b"q"]), Ranges(), Ranges.even(8)):
        async with open_one(tmp_path, listen=listen, ranges=other) as (served, client):
            await wait_ready(client)
            assert [(await client.get(f"/kv/{key}")).text for key in "ahq"] == [*"ahq"]
            assert served.host.groups.keys() == groups


async def test_groups_that_were_taken_into_others_are_not_begun_anew(tmp_path: Path) -> None:
    """A host that begins a store makes what is missing; these are not."""
    async with open_one(tmp_path) as (served, client):
        await wait_ready(client)
        for key in "ahq":
            assert (await client.put(f"/kv/{key}", content=key)).status_code == 204
        for right in (2, 3):
            await served.host.group(1).merge(right)
    async with open_one(tmp_path) as (served, client):
        await wait_ready(client)
        assert [(await client.get(f"/kv/{key}")).text for key in "ahq"] == [*"ahq"]
        assert [*served.host.groups] == [1]


async def test_reads_of_a_group_that_stopped_where_it_could_be_led_say_why(tmp_path: Path) -> None:
    """At once, on whichever host they are asked for: to look for the group elsewhere would find nothing."""
    (listen,) = free_addresses(1)
    async with (
        open_kv(config(tmp_path / "a", listen=listen, leader_wait_s=60)) as first,
        open_kv(config(tmp_path / "b", leader_wait_s=60), join=[listen]) as second,
        httpx.AsyncClient(timeout=30, trust_env=False, verify=False) as client,
    ):
        with trio.fail_after(30):
            await (await second.host.wait_group(1)).wait_leader()
            with pytest.raises(StateMachineFailed):
                await first.host.group(1).propose(cbor2.dumps([4, b"a", b"\0later"]))
        for served in (first, second):
            for path in ("/kv/a", "/kv?start=a"):
                with trio.fail_after(served.host.config.leader_wait_s / 2):
                    answer = await client.get(f"http://{served.http}{path}")
                assert (answer.status_code, answer.json()["error"]) == (503, "state_machine_failed")
                assert "later version" in answer.json()["reason"]


async def test_a_command_of_a_later_version_stops_its_group_until_that_runs_here(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """By name, and no other group. Passed over, it would be missing here for good."""
    later = cbor2.dumps([2, 99, b"a", b"later"])
    async with open_one(tmp_path) as (served, client):
        await wait_ready(client)
        assert (await client.put("/kv/a", content=b"1")).status_code == 204
        with (
            trio.fail_after(30),
            pytest.raises(StateMachineFailed, match=r"group 1.*later version.*kind 99"),
        ):
            await served.host.group(1).propose(later)
        answer = await client.put("/kv/a", content=b"2")
        assert (answer.status_code, answer.json()["error"]) == (503, "state_machine_failed")
        assert "restart this host with the version" in answer.json()["reason"]
        assert (await client.put("/kv/h", content=b"1")).status_code == 204, "another group"
    async with open_one(tmp_path) as (served, _):
        with trio.fail_after(30), pytest.raises(StateMachineFailed, match="later version"):
            await served.host.group(1).propose(later)  # nothing behind the first one is applied
    kind = namedtuple("Later", "key value")
    monkeypatch.setitem(commands._KINDS, 99, commands._kind(kind, value=commands._is_bytes))
    monkeypatch.setitem(apply.KINDS, kind, lambda machine, _, write: machine.keys.put(*write))
    async with open_one(tmp_path) as (_, client):
        await wait_ready(client)
        assert (await client.get("/kv/a")).content == b"later"


async def test_an_exception_of_the_program_comes_bare(tmp_path: Path) -> None:
    with pytest.raises(ZeroDivisionError):
        async with open_kv(config(tmp_path)):
            raise ZeroDivisionError
    assert sys.getswitchinterval() == pytest.approx(0.005)


# --- three hosts -----------------------------------------------------------------------------


@pytest.mark.slow
async def test_any_host_answers_for_any_key_and_a_lost_one_is_not_missed(tmp_path: Path) -> None:
    settings = three_hosts(tmp_path)
    members = members_of(each.listen for each in settings)
    async with AsyncExitStack() as others:
        clients = [
            (await others.enter_async_context(open_one(each, members=members)))[1] for each in settings[:2]
        ]
        async with open_one(settings[2], members=members) as (_, third):
            await wait_ready(*clients, third)
            for place, key in enumerate("abhiqr"):
                writer = (*clients, third)[place % 3]
                assert (await writer.put(f"/kv/{key}", content=key.encode())).status_code == 204
            for client in (*clients, third):
                page = (await client.get("/kv")).json()
                assert [row["key"] for row in page["items"]] == list("abhiqr")
        for client in clients:
            for key in "ahq":
                assert (await client.put(f"/kv/{key}", content=b"later")).status_code == 204
        async with open_one(settings[2], members=members) as (_, third):
            await wait_ready(third)
            for key in "ahq":
                assert (await third.get(f"/kv/{key}")).content == b"later", "linearizable on any host"


@pytest.mark.slow
async def test_a_host_that_was_away_too_long_gets_snapshots(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The others have compacted their logs past what it has; its other rows must go, too."""
    released, blocks = threading.Event(), Database.blocks

    def held_back(*arguments):
        def rows(pinned):
            released.wait(60)
            yield from pinned

        return rows(blocks(*arguments))

    monkeypatch.setattr(Database, "blocks", held_back)
    settings = three_hosts(tmp_path, snapshot_interval_entries=20, snapshot_keep_entries=2)
    members = members_of(each.listen for each in settings)
    async with (
        open_one(settings[0], members=members) as (first, client),
        open_one(settings[1], members=members) as (other, second),
    ):
        async with open_one(settings[2], members=members) as (_, third):
            await wait_ready(client, second, third)
            for key in "ahq":
                assert (await client.put(f"/kv/{key}-old", content=b"old")).status_code == 204
                assert (await third.get(f"/kv/{key}-old")).content == b"old"
        # Until its next quorum check, a leader would write a snapshot for the member that has left.
        away = next(member.id for member in members if member.address == settings[2].listen)
        await until(lambda: is_missed(away, first.host, other.host), 60)
        wanted = {f"{key}{i}": b"%d" % i for i in range(60) for key in "ahq"}
        for key in "ahq":
            assert (await client.delete(f"/kv/{key}-old")).status_code == 204
        for key, value in wanted.items():
            assert (await client.put(f"/kv/{key}", content=value)).status_code == 204
        await until(lambda: all(group.status().first_index > 40 for group in first.host.groups.values()), 60)
        assert not files_below(tmp_path, "*.snap"), "the logs were compacted without a snapshot file"
        for _ in range(2):  # the second time from its own file and log
            async with open_one(settings[2], members=members) as (back, third):
                if not released.is_set():  # leaders serve its linearizable reads until it has caught up
                    await until(partial(knows_that_it_lags, back.host), 30)
                    assert await items_at(third, "linearizable") == wanted
                    assert (await third.get("/kv/a0?consistency=stale")).status_code == 404
                    released.set()
                await wait_ready(third)
                page = (await third.get("/kv?limit=1000")).json()
                assert [row["key"] for row in page["items"]] == sorted(wanted)
                await catch_up(back.host)
                assert await items_at(third, "stale") == wanted
                for key, value in list(wanted.items())[::17]:
                    assert (await third.get(f"/kv/{key}?consistency=stale")).content == value
                for key in "ahq":
                    assert (await third.get(f"/kv/{key}-old?consistency=stale")).status_code == 404


def knows_that_it_lags(host):
    return all(group.leader is not None and not group.caught_up for group in host.groups.values())


async def items_at(client, consistency):
    answer = await client.get(
        f"/kv?limit=1000&consistency={consistency}", headers={"Accept": "application/cbor"}
    )
    return {row["key"].decode(): row["value"] for row in cbor2.loads(answer.content)["items"]}


WAYS_TO_READ = ("/kv/a?", "/kv?start=a&end=b&")


@pytest.mark.slow
@pytest.mark.plain
async def test_a_follower_that_is_held_back_has_old_values_for_stale_reads_alone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = three_hosts(tmp_path)
    members = members_of(each.listen for each in settings)
    async with (
        open_one(settings[0], members=members) as first,
        open_one(settings[1], members=members) as second,
        open_one(settings[2], members=members) as third,
    ):
        hosts = [first, second, third]
        await wait_ready(*(client for _, client in hosts))
        assert (await first[1].put("/kv/a", content=b"old")).status_code == 204
        group_id = min(first[0].host.groups)
        leading = [served.host.group(group_id).status().role == "leader" for served, _ in hosts]
        served, client = hosts[leading.index(False)]
        _, leader = hosts[leading.index(True)]
        assert (await client.get("/kv/a")).content == b"old"
        await catch_up(served.host)
        client.headers["Accept"] = "application/cbor"  # values as they are
        scheduler = served.host._scheduler
        held: list[tuple[Hello, Lane, list[Envelope]]] = []
        with monkeypatch.context() as patch:
            receive = scheduler.receive

            def hold(host: Hello, lane: Lane, items: list[Envelope]) -> None:
                if lane is Lane.BULK:  # what leaders have to say; they are heard all the same
                    held.append((host, lane, items))
                else:
                    receive(host, lane, items)

            patch.setattr(scheduler, "receive", hold)
            assert (await leader.put("/kv/a", content=b"new")).status_code == 204
            for way in WAYS_TO_READ:
                assert b"old" in (await client.get(f"{way}consistency=stale")).content
                for consistency in ("linearizable", "lease"):
                    with trio.move_on_after(0.3):
                        answer = await client.get(f"{way}consistency={consistency}")
                        assert b"old" not in answer.content, f"{way}{consistency}"
        for each in held:
            receive(*each)
        for way in WAYS_TO_READ:
            for consistency in ("linearizable", "lease", "stale"):
                if consistency == "stale":
                    await catch_up(served.host)
                assert b"new" in (await client.get(f"{way}consistency={consistency}")).content


@pytest.mark.slow
async def test_without_a_quorum_clients_are_told_so(tmp_path: Path) -> None:
    """No leader: certainly not applied, stale reads go on, and each of many writes says it."""
    settings = three_hosts(tmp_path, leader_wait_s=0.3)
    members = members_of(each.listen for each in settings)
    async with open_one(settings[0], members=members) as (served, client):
        answer = await client.put("/kv/a", content=b"1")
        assert (answer.status_code, answer.json()["error"], answer.json()["applied"]) == (
            503,
            "starting",
            "no",
        )
        async with (
            open_one(settings[1], members=members) as (_, second),
            open_one(settings[2], members=members) as (_, third),
        ):
            await wait_ready(client, second, third)
            assert (await client.put("/kv/a", content=b"1")).status_code == 204
            await catch_up(served.host)
        with trio.fail_after(20):
            while True:  # until the host has noticed
                answer = await client.get("/kv/a")
                if answer.status_code == 503:
                    break
        assert (answer.json()["error"], answer.json()["applied"]) == ("no_leader", "no")
        assert (await client.get("/kv/a?consistency=stale")).content == b"1"
        answer = await client.put("/kv/a", content=b"2")
        assert (answer.status_code, answer.json()["error"]) == (503, "no_leader")
        writes = [{"op": "put", "key": key, "value": ""} for key in "ahq"]
        answer = await client.post("/kv", json=writes)
        assert (answer.status_code, answer.json()["failed"]) == (207, 3)
        assert {result["error"] for result in answer.json()["results"]} == {"no_leader"}


@pytest.mark.slow
async def test_hosts_with_other_boundaries_begin_nothing_together(tmp_path: Path) -> None:
    settings = three_hosts(tmp_path)
    members = members_of(each.listen for each in settings)
    other = Ranges([b"h", b"p"])
    async with (
        open_one(settings[0], members=members) as (_, first),
        open_one(settings[1], members=members) as (_, second),
    ):
        async with open_one(settings[2], members=members, ranges=other) as (served, third):
            while "is configured with other ranges" not in (answer := await third.get("/kv/x")).text:
                assert answer.status_code == 503
                await trio.sleep(0.01)
            assert not served.host.groups, "nobody can tell yet which are the right ones"
        async with open_one(settings[2], members=members) as (_, third):
            await wait_ready(first, second, third)
        async with open_one(settings[2], members=members, ranges=other) as (_, third):
            await wait_ready(third)  # it has the groups, and goes by these
        empty = attrs.evolve(settings[2], data_dir=str(tmp_path / "empty"))
        with trio.fail_after(20), pytest.raises(ConfigError, match="different range boundaries"):
            async with open_kv(empty, members=members, ranges=other):
                await trio.sleep_forever()


# --- as a process ----------------------------------------------------------------------------

PROGRAM = """
import sys, trio
from multiraft.config import HostConfig
from multiraft.kv.serve import serve_kv

async def main():
    config = HostConfig(data_dir=sys.argv[1], listen="127.0.0.1:0", http="127.0.0.1:0")
    async with trio.open_nursery() as nursery:
        served = await nursery.start(lambda task_status: serve_kv(config, task_status=task_status))
        print(served.http, flush=True)

trio.run(main)
print("stopped")
"""


def is_missed(member, *hosts):
    """Whether all groups have a leader on these hosts that counts the member as inactive."""
    led = [group for host in hosts for group in host.leading]
    active = any(group.raft.progress[member].recent_active for group in led)
    return len(led) == len(hosts[0].groups) and not active


def files_below(folder: Path, pattern: str) -> list[Path]:
    return [*folder.rglob(pattern)]


@contextmanager
def started(folder: Path) -> Iterator[tuple[subprocess.Popen[str], httpx.Client]]:
    """A host in a process of its own, and a client of it; killed at the end."""
    with subprocess.Popen(
        [sys.executable, "-c", PROGRAM, str(folder)],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        env={**os.environ, "PYTHONPATH": str(Path(__file__).parents[2])},
    ) as process:
        try:
            assert process.stdout is not None
            address = next(line for line in process.stdout if line.startswith("127.")).strip()
            with httpx.Client(
                base_url=f"http://{address}", trust_env=False, verify=False, timeout=30
            ) as client:
                while client.get("/kv/x").status_code == 503:
                    pass
                yield process, client
        finally:
            process.kill()


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_signal_stops_a_host_cleanly(tmp_path: Path, number: signal.Signals) -> None:
    with started(tmp_path / "data") as (process, client):
        assert client.put("/kv/a", content=b"1").status_code == 204
        process.send_signal(number)
        assert process.stdout is not None
        rest = process.stdout.read()
        assert process.wait(30) == 0, rest
    assert rest.splitlines()[-1] == "stopped"
    assert "Traceback" not in rest


@pytest.mark.slow
def test_what_was_acknowledged_survives_a_kill(tmp_path: Path) -> None:
    """What RocksDB had not written yet comes again from the log, and once only."""
    writes = [{"op": "put", "key": f"%{i:02X}", "value": "MQ=="} for i in range(256)]
    with started(tmp_path / "data") as (process, client):
        assert client.post("/kv", json=writes).status_code == 200
        for i in range(40):
            assert client.put(f"/kv/%{i:02X}", content=b"2").status_code == 204
        process.kill()
    with started(tmp_path / "data") as (_, client):
        items = client.get("/kv?limit=1000").json()["items"]
    assert [row["value"] for row in items] == ["Mg=="] * 40 + ["MQ=="] * 216
