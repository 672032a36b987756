"""The faults. Each runs until it is cancelled or has nothing more to do; `Cluster.heal` undoes it."""

import shutil
import signal

import trio

from multiraft.testing.simulator.world import Violation
from tests.nemesis.hosts import CAN_STALL, TIMEOUT_S


async def kill(_cluster, _random, victim, _others):
    victim.kill()


async def pause(_cluster, _random, victim, _others):
    victim.signal(signal.SIGSTOP)


async def stall(_cluster, _random, victim, _others):
    victim.stall.touch()


async def isolate(cluster, _random, victim, others):
    cluster.partition([victim], others)


async def inbound(cluster, _random, victim, others):
    cluster.block(others, [victim])


async def outbound(cluster, _random, victim, others):
    cluster.block([victim], others)


async def link(cluster, _random, victim, others):
    cluster.partition([victim], others[:1])


async def flap(cluster, random, victim, others):
    while True:
        cluster.partition([victim], others)
        await trio.sleep(random.uniform(0.3, 2.5))
        cluster.heal()
        await trio.sleep(random.uniform(0.3, 2.5))


async def reset(_cluster, random, victim, others):
    while True:
        for other in others:
            random.choice((victim.proxies[other], other.proxies[victim])).cut()
        await trio.sleep(random.uniform(0.1, 1))


async def clock(_cluster, random, victim, _others):
    while True:
        victim.skew.write_text(str(random.choice((-1, 1)) * random.choice((1, 30, 86400))))
        await trio.sleep(random.uniform(0.3, 2))


async def restarts(cluster, random, victim, _others):
    """Some of the kills come during the recovery from the one before."""
    while True:
        victim.kill()
        cluster.heal()
        if random.random() < 0.5:
            await victim.wait_ready()
        await trio.sleep(random.uniform(0, 1.5))


async def restored(cluster, _random, victim, _others):
    """The host starts from an older copy of its directory, which must stop. Then the original returns."""
    copy = victim.folder / "copy"
    with trio.CancelScope(shield=True):
        victim.kill()
        shutil.copytree(victim.folder / "data", copy / "data")
        cluster.heal()
        await victim.wait_ready()
        await victim.insist("configure", {})  # the others have seen a start that the copy lacks
        await trio.sleep(1)
        victim.kill()
        victim.copy = copy
        victim.start()
        with trio.move_on_after(TIMEOUT_S):
            while "is a copy or an old backup" not in (copy / "log").read_text():  # noqa: ASYNC110
                await trio.sleep(0.1)
            victim.kill()
            victim.copy = None
            shutil.rmtree(copy)
            return
        raise Violation(f"an outdated copy of {victim} keeps running")


async def replace(cluster, _random, victim, others):
    """The host loses its directory. A new one joins at its address, and gets its replicas as snapshots."""
    with trio.CancelScope(shield=True):
        number = await victim.require("number")
        victim.kill()
        shutil.rmtree(victim.folder / "data")
        victim.fields = victim.fields | {"join": [each.address for each in others]}
        cluster.heal()
        await victim.wait_ready()
        await cluster.wait_replaced(number, others[0])  # or the next fault would be the second one


async def drain(_cluster, _random, victim, others):
    try:
        await others[0].ask("reshape", "drain", victim.address)
    finally:
        with trio.CancelScope(shield=True):
            await others[0].insist("reshape", "resume", victim.address)


async def halves(cluster, _random, victim, others):
    cluster.partition([victim, others[0]], others[1:])


async def killall(cluster, _random, _victim, _others):
    for host in cluster.hosts:
        host.signal(signal.SIGSTOP)
    for host in cluster.hosts:
        host.kill()
    cluster.heal()


async def chaos(cluster, random, _victim, _others):
    while True:
        victim, *others = random.sample(cluster.hosts, len(cluster.hosts))
        await random.choice((kill, pause, stall, link, inbound))(cluster, random, victim, others)
        await trio.sleep(random.uniform(0.2, 2.5))
        if random.random() < 0.6:
            cluster.heal()


NETWORK = (isolate, inbound, outbound, link, flap, reset)
MINORITY = (kill, pause, *NETWORK, clock, restarts, restored, replace, drain, *[stall] * CAN_STALL)
"""These leave every range a majority."""
FAULTS = {each.__name__: each for each in (*MINORITY, halves, killall, chaos)}


def cut_off(fault, victim, others):
    """The hosts that may report an unknown outcome."""
    if fault in (link, clock, drain):
        return []
    return [victim] if fault in MINORITY else [victim, *others]
