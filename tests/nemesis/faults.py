"""The faults. Each runs until it is cancelled or has nothing more to do; `Cluster.heal` undoes it."""

import signal

import trio

from tests.nemesis.hosts import CAN_STALL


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


MINORITY = (kill, pause, isolate, inbound, outbound, link, flap, reset, *[stall] * CAN_STALL)
"""These leave every range a majority."""
FAULTS = {each.__name__: each for each in (*MINORITY, halves, killall, chaos)}


def cut_off(fault, victim, others):
    """The hosts that may report an unknown outcome."""
    if fault is link:
        return []
    return [victim] if fault in MINORITY else [victim, *others]
