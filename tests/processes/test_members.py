"""Members come, change and are refused, on hosts in processes of their own."""

from __future__ import annotations

from pathlib import Path

import pytest
import trio

from multiraft.cli.ports import free_ports
from tests.processes.fleet import (
    Refused,
    fleet,
    join,
    leader_first,
    members_of,
    predefined,
    wait_leader,
    wait_ready,
    wait_same,
)

pytestmark = pytest.mark.slow

MEMBERS = "groups/1/members"


async def test_a_predefined_cluster_in_any_order_with_oneself_anywhere(tmp_path: Path) -> None:
    """Each host has the list in another order: itself first, last, in the middle, or not in it at all."""
    async with fleet(tmp_path, 4, start=False) as hosts:
        listed = [host.address for host in hosts]
        hosts[0].start(peers=listed)
        hosts[1].start(peers=[*listed[2:], *listed[:2]])
        hosts[2].start(peers=[f"http://{address}" for address in reversed(listed)])
        hosts[3].start(peers=listed[:3])
        for host in hosts:
            await host.wait_up()
        await wait_leader(hosts)
        for place, host in enumerate(hosts):
            await wait_ready(host)
            await host.put(f"key{place}", host.name)
        assert (await wait_same(hosts))["version"] == 0
        assert await hosts[3].value("key0") == "host0"
        assert len({await host.member_id() for host in hosts}) == 4

        named = members_of(hosts)  # the same with ids of one's own choice, over the API
        for place, host in enumerate(hosts):
            made = await host.post("groups", id=7, members=named[place:] + named[:place])
            assert made["member_id"] == place + 1
        await wait_leader(hosts, 7)
        assert (await wait_same(hosts, 7))["members"] == [{**each, "role": "voter"} for each in named]


async def test_a_first_member_alone_works_at_once_and_others_join_through_any(tmp_path: Path) -> None:
    """Through a follower and a learner; twice is harmless; one that left comes back under a new id."""
    async with fleet(tmp_path, 4, start=False) as hosts:
        first = hosts[0]
        first.start("election_ticks=4000")  # an election timeout is beyond the patience below
        for host in hosts[1:]:
            host.start()
        await first.wait_up()
        with trio.fail_after(60):
            await first.post("groups", id=1)
            assert await wait_leader([first]) is first
            await wait_ready(first)
            await first.put("key", "of the first")
        for host in hosts[1:]:
            await host.wait_up()

        ids = [await first.member_id(), await join(hosts[1], via=first)]
        ids.append(await join(hosts[2], via=hosts[1], role="learner"))
        ids.append(await join(hosts[3], via=hosts[2]))
        assert len(set(ids)) == 4
        assert await join(hosts[3], via=hosts[1]) == ids[3]
        for host in hosts[1:]:
            await wait_ready(host)
            assert await host.value("key") == "of the first"
        version = (await wait_same(hosts))["version"]
        assert await join(hosts[1], via=hosts[2]) == ids[1]
        assert (await wait_same(hosts))["version"] == version, "nothing came of joining twice"
        assert await first.roles() == dict(zip(ids, ("voter", "voter", "learner", "voter"), strict=True))

        left = await hosts[3].post("groups/1/leave")
        assert left["removed"] == [ids[3]]
        with pytest.raises(Refused, match=f"member {ids[3]} was removed from group 1") as refused:
            await join(hosts[3], via=first)
        assert refused.value.error == "MemberRemoved"
        await hosts[3].post("groups/1/remove")
        assert await join(hosts[3], via=hosts[2]) not in ids
        await wait_ready(hosts[3])
        assert await hosts[3].value("key") == "of the first"


@pytest.mark.release
async def test_every_change_of_members_through_any_member(tmp_path: Path) -> None:
    """Leader, follower and learner take them; when the call returns, its own host shows the change."""
    async with fleet(tmp_path, 4, "election_ticks=1200") as hosts:
        await predefined(hosts[:3])
        leader, follower, other = await leader_first(hosts[:3])
        learner = hosts[3]
        ids = {host: await host.member_id() for host in hosts[:3]}
        ids[learner] = await join(learner, via=follower, role="learner")

        nobody, elsewhere = (f"127.0.0.1:{port}" for port in free_ports(2))
        for number, host in enumerate((leader, follower, learner), start=20):
            added = await host.post(f"{MEMBERS}/add", id=number, address=nobody, role="learner")
            assert added["added"] == [{"id": number, "address": nobody, "role": "learner"}]
            updated = await host.post(f"{MEMBERS}/update", member=number, address=elsewhere)
            assert {"id": number, "address": elsewhere, "role": "learner"} in updated["members"]
            assert number in (await host.post(f"{MEMBERS}/remove", member=number))["removed"]
            await host.post(f"{MEMBERS}/promote", member=ids[learner])
            assert (await host.roles())[ids[learner]] == "voter"
            await host.post(f"{MEMBERS}/demote", member=ids[learner])
            assert (await host.roles())[ids[learner]] == "learner"

        # Several as one, each kind among them, through the learner that becomes a voter by it.
        changed = await learner.post(
            f"{MEMBERS}/change",
            add=[{"id": 30, "address": nobody, "role": "learner"}],
            remove=[ids[other]],
            promote=[ids[learner]],
            demote=[ids[follower]],
        )
        assert changed["added"] == [{"id": 30, "address": nobody, "role": "learner"}]
        expected = {ids[leader]: "voter", ids[follower]: "learner", ids[learner]: "voter", 30: "learner"}
        assert await learner.roles() == expected
        assert changed["removed"] == [ids[other], 20, 21, 22]
        await wait_same([leader, follower, learner])
        assert await leader.roles() == await follower.roles() == expected
        await wait_ready(learner)
        await follower.put("key", "value")
        assert await learner.value("key") == "value"
