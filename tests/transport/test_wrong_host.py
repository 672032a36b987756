"""An address leads to another host than the one that advertises it."""

import socket
from contextlib import asynccontextmanager

import attrs
import pytest
import trio

from multiraft import open_host
from multiraft.transport.starts import KnownStarts
from tests.host.helpers import config, create, journals, until
from tests.transport.helpers import BULK, Recorder, beat, hello, open_lane, serve


class Dns(dict):
    async def getaddrinfo(self, name, port, *_):
        if (ip := self.get(name.decode())) is None:
            raise socket.gaierror(socket.EAI_AGAIN, "no answer")
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (ip, port))]


@asynccontextmanager
async def pods():
    """Three hosts. The name of the second leads to the third."""
    trio.socket.set_custom_hostname_resolver(dns := Dns(b="127.0.0.3", c="127.0.0.3"))
    heard = Recorder(), Recorder(), Recorder()
    async with serve(hello(1), heard[0]) as a:
        port = a.address.rpartition(":")[2]
        async with (
            serve(hello(2), heard[1], listen=f"127.0.0.2:{port}", advertise="b:0") as b,
            serve(hello(3), heard[2], listen=f"127.0.0.3:{port}", advertise="c:0") as c,
        ):
            yield dns, (a, b, c), heard


async def test_a_stale_name_opens_no_lane_and_spares_that_of_the_host_there():
    async with pods() as (dns, (a, b, c), (at_a, at_b, at_c)):
        await open_lane(b, at_b, a.address, BULK)
        await open_lane(a, at_a, c.address, BULK)
        await at_a.until(lambda _: a.send(b.address, BULK, [beat(2)]) or at_a.downs)
        assert f"{b.address} leads to another host, {c.address}" in at_a.downs[0][2]
        dns["b"] = "127.0.0.2"
        await at_b.until(lambda _: a.send(b.address, BULK, [beat(2)]) and at_b.frames)
        assert not at_c.frames
        assert {address for address, *_ in at_a.downs} == {b.address}


@pytest.mark.parametrize("shared", [False, True])
@pytest.mark.parametrize("owner_dials", [False, True])
async def test_a_name_that_was_taken_for_an_alias_finds_its_host(shared, owner_dials):
    async with pods() as (dns, (a, b, c), (at_a, at_b, _)):
        if shared:
            a._dialer = attrs.evolve(a._dialer, bounds=attrs.evolve(a._dialer.bounds, retry_max_s=5))
        await open_lane(a, at_a, b.address, BULK)
        if shared:
            await open_lane(a, at_a, c.address, BULK)
            await at_a.until(lambda _: any(link._shares for link in a._links.values()), within_s=60)
        if owner_dials:
            await open_lane(b, at_b, a.address, BULK)
            assert not a.send(b.address, BULK, [beat(2)]), "a reply would go to the wrong host"
        dns["b"] = "127.0.0.2"
        await at_b.until(lambda _: a.send(b.address, BULK, [beat(2)]) and at_b.frames, within_s=60)


async def test_an_alias_keeps_its_lane_also_without_dns():
    async with pods() as (dns, (a, b, _), (at_a, _, at_c)):
        await open_lane(a, at_a, b.address, BULK)
        for _ in range(2):
            await a._links[b.address, BULK].check_name()
            assert a.send(b.address, BULK, [beat(1)])
            dns.clear()
        await at_c.until(lambda _: at_c.count(BULK) == 2)


async def test_a_name_follows_a_replacement_while_the_old_host_runs():
    async with pods() as (dns, (a, _, c), (at_a, _, _)):
        await open_lane(a, at_a, c.address, BULK)
        dns["c"], heard = "127.0.0.4", Recorder()
        async with serve(hello(4), heard, listen=c.address.replace("c", dns["c"]), advertise="c:0") as new:
            await open_lane(new, heard, a.address, BULK)
            await heard.until(lambda _: a.send(c.address, BULK, [beat(2)]) and heard.frames)


async def test_the_name_of_a_dead_host_becomes_an_alias_once_no_group_lists_it(tmp_path):
    trio.socket.set_custom_hostname_resolver(Dns(b="127.0.0.2"))
    async with open_host(config(tmp_path / "a"), journals) as a:
        listen = a.address.replace(".1:", ".2:")
        async with open_host(config(tmp_path / "b", listen=listen, advertise="b:0"), journals) as b:
            await create([a, b], 1)
        async with open_host(config(tmp_path / "c", listen=listen), journals) as c:
            await until(lambda: any("another host" in each.reason for each in a.statistics().transport), 60)
            await a.remove_group(1)
            await until(lambda: a.met(b.address) == c.id, 60)


def test_an_address_belongs_to_the_host_that_advertised_it_last():
    starts = KnownStarts({"1": (1, 7, "b:1"), "2": (1, 8, "10.0.0.2:1")})

    def is_wrong(address, advertised="c:1", host_id=3, connected=False):
        found = attrs.evolve(hello(host_id), address=advertised)
        return starts.wrong_host(address, found, lambda _: connected) is not None

    assert is_wrong("b:1")
    assert is_wrong("10.0.0.2:1", connected=True)
    assert not is_wrong("10.0.0.2:1")
    assert not is_wrong("b:1", advertised="b:1"), "a replacement"
    assert not is_wrong("b:1", host_id=1), "its host has a new name"
    for address in ("b:1", "c:1"):
        starts.refusal(attrs.evolve(hello(3), address=address))
    assert not is_wrong("b:1"), "its replacement has a new name"
