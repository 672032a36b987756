"""An overloaded host keeps doing useful work, and service returns when the surge is over."""

import pytest

from multiraft import ProposalDropped
from tests.ranges.simulated_cluster import simulated
from tests.sim.calls import simulate_calls
from tests.sim.cluster import simulate
from tests.sim.fleet_database import simulate_database
from tests.sim.fleet_store import simulate_store
from tests.sim.surges import CAPACITY, WAYS, open_service, outcomes
from tests.sim.tenants import simulate_tenants
from tests.sim.tight import TIGHT_SEEDS
from tests.tiers import variants

pytestmark = pytest.mark.slow


async def surge(service, load):
    """Returns the goodput as a part of the capacity, and the part of the later calls that succeeds."""
    await service.offer(load, 3)
    during = await service.offer(load, 4)
    await service.offer(0.4, 3)
    after = await service.offer(0.4, 1)
    assert (await outcomes(service.calls)).keys() <= {"done", "late", ProposalDropped}
    applied = {name for host in service.fleet.hosts for name in host.applied}
    for call in service.calls:
        assert call.outcome == "late" or (call.name in applied) == (call.outcome == "done")
    return (await outcomes(during))["done"] / (4 * CAPACITY), (await outcomes(after))["done"] / len(after)


@pytest.mark.parametrize(
    ("way", "load", "options"),
    [
        *((way, 2, {}) for way in WAYS),
        ("group", 5, {}),
        ("group", 3, {"blocking": True}),
        ("connected machine", 5, {"blocking": True}),
        ("group", 2, {"hosts": 3}),
        ("connected call", 2, {"hosts": 3}),
    ],
    ids=str,
)
@simulated
async def test_goodput_stays_high_and_service_returns(fleet, monkeypatch, way, load, options):
    service = await open_service(fleet, monkeypatch, way, **options)
    goodput, later = await surge(service, load)
    assert goodput > 0.7
    assert later == 1
    assert not service.admission.waiting
    assert not service.admission.running


@pytest.mark.parametrize("way", ["machine", "call"])
@simulated
async def test_the_same_through_a_host_without_a_replica(fleet, monkeypatch, way):
    service = await open_service(fleet, monkeypatch, way, hosts=3)
    await fleet.place(1, fleet.hosts[1])
    goodput, later = await surge(service, 2)
    assert goodput > 0.7
    assert later == 1


@pytest.mark.parametrize("way", ["group", "connected machine", "call"])
@simulated
async def test_without_admission_neither_holds(fleet, monkeypatch, way):
    service = await open_service(fleet, monkeypatch, way)
    service.admission.open()
    goodput, later = await surge(service, 2)
    assert goodput < 0.1
    assert later < 0.1


@pytest.mark.parametrize("part", variants(range(4), in_ci=[1]))
@pytest.mark.parametrize(
    ("run", "seeds"),
    [(simulate, 4), (simulate_calls, 1), (simulate_store, 1), (simulate_database, 1), (simulate_tenants, 1)],
)
def test_no_rule_is_broken_while_requests_wait_for_admission(run, seeds, part):
    for seed in TIGHT_SEEDS[part * seeds : (part + 1) * seeds]:
        run(seed)
