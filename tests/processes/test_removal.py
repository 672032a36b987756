"""Members that are dead or out of reach are removed. Each host is a process of its own."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.processes.fleet import (
    FleetHost,
    fleet,
    join,
    leader_first,
    predefined,
    until,
    wait_leader,
    wait_ready,
    wait_same,
)

pytestmark = pytest.mark.slow

MEMBERS = "groups/1/members"


async def removed(host: FleetHost) -> str | None:
    """Why the group stopped on a host, if that is because its member was removed."""
    failed: str | None = (await host.group())["failed"]
    return failed if failed is not None and "was removed" in failed else None


async def test_dead_and_unreachable_members_are_removed_without_waiting_for_them(tmp_path: Path) -> None:
    """A killed one, and the leader itself while it stands still; both addresses are used again."""
    async with fleet(tmp_path, 5, "tick_interval_s=0.1") as hosts:
        await predefined(hosts)
        await hosts[0].put("key", "value")
        still, dead, *rest = await leader_first(hosts)
        ids = {host: await host.member_id() for host in hosts}
        dead.kill()
        still.pause()
        await wait_leader(rest)
        for host, through in ((dead, rest[0]), (still, rest[1])):
            await through.post(f"{MEMBERS}/remove", member=ids[host], timeout_s=60)
        await wait_same(rest)
        assert set(await rest[2].roles()) == {ids[host] for host in rest}
        await rest[2].put("key", "without them")

        # A new disk at the address of the dead one: a new id, as the process there is another.
        dead.data_dir = tmp_path / "new disk"
        dead.start()
        await dead.wait_up()
        again = await join(dead, via=rest[0])
        assert again not in ids.values()
        await wait_ready(dead)
        assert await dead.value("key") == "without them"

        # The old leader wakes up, hears that it is none, and nobody hears it.
        term = (await rest[0].group())["term"]
        still.go_on()
        await until(lambda: removed(still))
        assert (await rest[0].group())["term"] == term
        await still.post("groups/1/remove")
        assert await join(still, via=dead) not in (*ids.values(), again)
        await wait_ready(still)
        await still.put("key", "with them")
        await wait_same(hosts)
