"""One host's view of the others: expiry, the relay, and the bytes that older hosts expect."""

# ruff: noqa: ARG001 - trio runs on autojump_clock only if it is an argument

from types import SimpleNamespace

import attrs
import cbor2
import pytest
import trio

from multiraft.cluster.control import others
from multiraft.cluster.control.others import AGAIN_S, ASKED_MAX, MISSED, OtherHosts, Polled
from multiraft.cluster.model.table import HostState
from multiraft.cluster.planning.notices import ALL_WELL, Notice, Room
from multiraft.types import DIRECTORY, Role

FULL = Notice(Room.NONE)


class FakeHost:
    """Its calls go straight to the handlers of the others in `hosts`."""

    def __init__(self, address, hosts):
        self.address, self.hosts, self.groups, self.handlers, self.sent = address, hosts, {}, {}, []
        self.answer, self.is_silent = self.handlers.__setitem__, lambda _: False
        self.rows = {at: SimpleNamespace(address=at, state=HostState.UP) for at in "abc"}
        self.view = OtherHosts(SimpleNamespace(host=self, table=SimpleNamespace(hosts=self.rows)))
        hosts[address] = self

    async def call(self, address, name, body):
        self.sent.append((address, name, body))
        return await self.hosts[address].handlers[name](body)

    async def exchange(self, notice=ALL_WELL):
        async with trio.open_nursery() as nursery:
            self.view.exchange(notice, nursery)


@pytest.fixture
def hosts():
    found = {}
    return [FakeHost(address, found) for address in "abc"]


async def test_a_notice_is_repeated_and_ends_when_withdrawn_or_no_longer_sent(hosts, autojump_clock):
    a, b, _ = hosts
    await a.exchange()
    assert a.sent == []
    await a.exchange(FULL)
    await a.exchange(FULL)
    body = cbor2.dumps(["a", 8.0, [2, [], [], [], {}, False]])
    assert sorted(a.sent) == [("b", "cluster-notice", body), ("c", "cluster-notice", body)]
    await a.exchange()
    assert b.view.notices() == {}

    for _ in range(2 * MISSED):
        await a.exchange(FULL)
        await trio.sleep(AGAIN_S)
        await b.exchange()
        assert b.view.notices() == {"a": FULL}
    await trio.sleep(MISSED * AGAIN_S)
    await b.exchange()
    assert b.view.notices() == {}


async def test_the_leader_relays_notices_to_its_learners(hosts, monkeypatch, autojump_clock):
    leader, b, c = hosts
    leader.groups[DIRECTORY] = [SimpleNamespace(address=at, role=Role.LEARNER) for at in "bc"]
    monkeypatch.setattr(others, "present", list)
    monkeypatch.setattr(others, "leads", bool)
    del b.rows["c"]
    await b.exchange(FULL)
    await leader.exchange()
    body = cbor2.dumps([8.0, {"b": cbor2.dumps([2, [], [], [], {}, False])}])
    assert sorted(leader.sent) == [("b", "cluster-notices", body), ("c", "cluster-notices", body)]
    assert (b.view.notices(), c.view.notices()) == ({}, {"b": FULL})
    await trio.sleep(MISSED * AGAIN_S)
    assert c.view.notices() == {}


def test_a_new_field_of_a_notice_needs_no_codec():
    @attrs.frozen
    class Extended(Notice):
        delay_ms: int = 0

    assert Extended.decoded(Extended(delay_ms=50).encoded()).delay_ms == 50
    assert Extended.decoded(FULL.encoded()) == Extended(Room.NONE)
    assert Notice.decoded(Extended(Room.NONE, delay_ms=50).encoded()) == FULL


def test_dead_hosts_are_listed_only_on_request(hosts):
    a = hosts[0]
    a.rows["c"].state = HostState.GONE
    assert (a.view.addresses(), a.view.addresses(with_gone=True)) == (["b"], ["b", "c"])


async def test_a_far_host_is_known_from_the_leader_and_asked_once_it_is_near(
    hosts, monkeypatch, autojump_clock
):
    a, b, _ = hosts
    distant, asked = {"c"}, []
    monkeypatch.setattr(others, "far", lambda _, addresses: distant & {*addresses})
    a.groups[DIRECTORY] = SimpleNamespace(leader=b)
    own, leaders = (Polled(each.view, "facts", dict, dict, relay_s=3) for each in (a, b))

    async def ask(address):
        asked.append(address)
        own.heard(address, "direct")

    for said, known in (("old", "old"), ("new", "old"), ("new", "new")):
        leaders.heard("c", said)
        await own.refresh(["b", "c"], ask)
        assert own.facts == {"b": "direct", "c": known}
        await trio.sleep(2)
    distant.clear()
    for _ in range(2):
        await own.refresh(["b", "c"], ask)
    assert asked == ["b", "c"]
    own.keep_only(["c"])
    assert own.facts == {"c": "direct"}


async def test_only_so_many_hosts_are_polled_at_a_time(hosts, autojump_clock):
    async def ask(_):
        await trio.sleep(1)

    addresses = [*map(str, range(2 * ASKED_MAX + 1))]
    await Polled(hosts[0].view, "facts", dict, dict).refresh(addresses, ask)
    assert trio.current_time() == 3
