"""Hosts whose disk is full: reads and what makes room go on, and writes when there is room again."""

from __future__ import annotations

import errno
import json
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
import trio

from multiraft import (
    Entry,
    Host,
    OutcomeUnknown,
    ProposalDropped,
    Role,
    StorageFailed,
    StorageFull,
    open_host,
)
from multiraft.engine.host import handover
from multiraft.interfaces import File
from multiraft.storage.files import OsFiles
from tests.api.programs import (
    PATIENCE_S,
    Ledger,
    change,
    create_on,
    follower_of,
    host_config,
    leader_of,
    until,
)

DISK = 1 << 30


class SmallDisk(OsFiles):
    """The real file system, which says that it has as much room as a test wants."""

    def __init__(self) -> None:
        self.free = DISK
        self.error: OSError | None = None
        self.host: Host | None = None
        self.steps: list[tuple[str, bool]] = []
        """What was done to the reserve, and whether writes were refused by then."""
        self.snapshot_error: OSError | None = None

    def room(self, folder: str) -> tuple[int, int]:
        del folder
        if self.error is not None:
            raise self.error
        return self.free, DISK

    def open(self, path: str, *, create: bool = False) -> Any:
        if "/snapshots/" in path and create and self.snapshot_error is not None:
            raise self.snapshot_error
        self._note("made", path)
        file: File = super().open(path, create=create)
        return file

    def remove(self, path: str) -> None:
        self._note("given", path)
        super().remove(path)

    def _note(self, what: str, path: str) -> None:
        if path.endswith("/reserve") and self.host is not None:
            self.steps.append((what, self.host.disk_full is not None))


class Savings(Ledger):
    """Takes make room."""

    def makes_room(self, data: bytes) -> bool:
        return all(value < 0 for value in json.loads(data).values())


async def test_writes_stop_before_the_reserve_is_given_away_and_go_on_after_it_is_made(
    tmp_path: Path,
) -> None:
    files = SmallDisk()
    async with open_host(host_config(tmp_path, "a"), lambda _g: Savings(), files=files) as host:
        group = await host.create_group(7)
        await group.propose(change(ann=5))
        await until((tmp_path / "a" / "reserve").exists)
        files.host = host
        for number in range(2):
            await host.create_group(8 + number)
            files.free = 32 << 20  # with next to nothing left, deletes would stop too at the next tick
            await until(lambda: not (tmp_path / "a" / "reserve").exists())
            with pytest.raises(StorageFull, match="writes resume automatically") as refused:
                await group.propose(change(ann=1))
            assert not isinstance(refused.value, OutcomeUnknown)
            assert await group.propose(change(ann=-1)) is not None
            assert await group.query("ann") == 4
            await host.remove_group(8 + number)
            assert (await host.health()).disk == host.disk_full
            files.free = DISK
            await until(lambda: host.disk_full is None)
            await group.propose(change(ann=1))
        assert files.steps == [("given", True), ("made", True)] * 2
        assert await group.query("ann") == 5


async def test_a_machine_that_waits_for_room_gets_the_reserve(tmp_path: Path) -> None:
    """It holds up the host's thread, which gives it away otherwise."""
    files = SmallDisk()
    given: list[bool] = []

    class Waits(Savings):
        def apply(self, entries: Sequence[Entry]) -> Sequence[object]:
            files.free = 1 << 16
            end = time.monotonic() + PATIENCE_S
            while (tmp_path / "a" / "reserve").exists() and time.monotonic() < end:
                time.sleep(0.01)
            given.append(time.monotonic() < end)
            files.free = DISK
            return super().apply(entries)

    async with open_host(host_config(tmp_path, "a"), lambda _g: Waits(), files=files) as host:
        group = await host.create_group(7)
        await until((tmp_path / "a" / "reserve").exists)
        files.host = host
        await group.propose(change(ann=5))
        assert given == [True]
        assert ("given", True) in files.steps, "writes were refused before"


async def test_a_host_starts_on_a_full_disk(tmp_path: Path) -> None:
    files = SmallDisk()
    config = host_config(tmp_path, "a")
    async with open_host(config, lambda _g: Savings(), files=files) as host:
        await (await host.create_group(7)).propose(change(ann=5))
        await until((tmp_path / "a" / "reserve").exists)
    files.free = 1 << 16
    async with open_host(config, lambda _g: Savings(), files=files) as host:
        assert not (tmp_path / "a" / "reserve").exists()
        assert await host.group(7).query("ann") == 5
        with pytest.raises(StorageFull):
            await host.group(7).propose(change(ann=1))


async def test_a_snapshot_that_does_not_fit_stops_nobody(tmp_path: Path) -> None:
    files = SmallDisk()
    async with open_host(host_config(tmp_path, "a"), lambda _g: Ledger(), files=files) as host:
        group = await host.create_group(7)
        await group.propose(change(ann=1))
        files.snapshot_error = OSError(errno.ENOSPC, "no room")
        with pytest.raises(StorageFull, match="no room"):
            await group.snapshot()
        assert await group.propose(change(ann=1)) == {"ann": 2}
        files.snapshot_error = None
        await group.snapshot()


async def test_a_disk_that_fails_stops_the_host(tmp_path: Path) -> None:
    files = SmallDisk()

    async def program() -> None:
        async with open_host(host_config(tmp_path, "a"), lambda _g: Ledger(), files=files):
            files.error = OSError(errno.EIO, "broken")
            await trio.sleep(PATIENCE_S)

    with pytest.raises(StorageFailed, match="broken"):
        await program()


async def test_a_leader_that_nobody_can_relieve_says_why_it_takes_nothing(tmp_path: Path) -> None:
    disk = SmallDisk()
    async with (
        open_host(host_config(tmp_path, "a"), lambda _g: Savings(), files=disk) as one,
        open_host(host_config(tmp_path, "b"), lambda _g: Savings()) as two,
    ):
        await one.create_group(7)
        learner = await two.join_group(7, via=one.address, role=Role.LEARNER)
        disk.free = 1 << 16
        await until(lambda: one.disk_full)
        with pytest.raises(ProposalDropped, match=r"at the leader: the disk of .* is full"):
            await learner.propose(change(ann=1))


@pytest.mark.slow
@pytest.mark.parametrize("full", ["leader", "follower"])
async def test_one_full_disk_of_three(tmp_path: Path, full: str) -> None:
    """Without a byte left. Others lead, and write on; the host has all of it once there is room."""
    disks = [SmallDisk() for _ in range(3)]
    async with (
        open_host(host_config(tmp_path, "a"), lambda _g: Savings(), files=disks[0]) as one,
        open_host(host_config(tmp_path, "b"), lambda _g: Savings(), files=disks[1]) as two,
        open_host(host_config(tmp_path, "c"), lambda _g: Savings(), files=disks[2]) as three,
    ):
        hosts = [one, two, three]
        groups = await create_on(hosts, 7)
        leader, follower = leader_of(groups), follower_of(groups)
        here = groups.index(leader if full == "leader" else follower)
        disks[here].free = 0
        await until(lambda: hosts[here].disk_full)
        await until(lambda: not (tmp_path / "abc"[here] / "reserve").exists())
        if full == "leader":
            await until(lambda: follower.leader is not None and follower.leader.id != leader.member_id)
            assert await follower.propose(change(ann=1)) == {"ann": 1}
        else:
            await trio.sleep(0.3)  # until the host has looked again, and found nothing left to give away
            for number in range(1, 20):
                assert await leader.propose(change(ann=1)) == {"ann": number}
            assert groups[here].stale_query("ann") in (None, 0)
        disks[here].free = DISK
        await until(lambda: hosts[here].disk_full is None)
        await leader.propose(change(ann=1))
        await until(lambda: len({group.stale_query("ann") for group in groups}) == 1)


@pytest.mark.slow
async def test_a_full_host_gives_away_what_it_comes_to_lead_later(tmp_path: Path) -> None:
    """As after a split, or by a plan that was made before."""
    disk = SmallDisk()
    async with (
        open_host(host_config(tmp_path, "a"), lambda _g: Savings(), files=disk) as one,
        open_host(host_config(tmp_path, "b"), lambda _g: Savings()) as two,
    ):
        here, there = await create_on([one, two], 7)
        await there.transfer_leadership(there.member_id)
        disk.free = 32 << 20  # enough to follow
        await until(lambda: one.disk_full)
        await trio.sleep(0.3)  # it has looked, and led nothing
        for _ in range(2):
            await there.transfer_leadership(here.member_id)
            with trio.fail_after(handover.TURN_S / 3):
                await until(lambda: there.leader is not None and there.leader.id == there.member_id)
        assert await there.propose(change(ann=1)) == {"ann": 1}


@pytest.mark.slow
async def test_whoever_has_room_leads_in_the_end(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Two of three disks are full: their hosts would else hand groups to each other once, and keep them."""
    monkeypatch.setattr(handover, "TURN_S", 1.0)
    disks = [SmallDisk() for _ in range(3)]
    async with (
        open_host(host_config(tmp_path, "a"), lambda _g: Savings(), files=disks[0]) as one,
        open_host(host_config(tmp_path, "b"), lambda _g: Savings(), files=disks[1]) as two,
        open_host(host_config(tmp_path, "c"), lambda _g: Savings()) as three,
    ):
        hosts = [one, two, three]
        groups = [(await create_on(hosts, group))[2] for group in range(1, 7)]
        for disk in disks[:2]:
            disk.free = 32 << 20  # enough to follow
        await until(lambda: one.disk_full and two.disk_full)
        await until(lambda: all(each.leader and each.leader.id == each.member_id for each in groups))
        for each in groups:
            assert await each.propose(change(ann=1)) == {"ann": 1}
