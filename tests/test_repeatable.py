from itertools import count

import pytest

from multiraft.cluster.control import local_planner, overseer
from multiraft.engine.host import health
from tests.sim.fleet_database import simulate_database


@pytest.mark.slow
def test_a_simulation_does_not_depend_on_the_processor_time_that_it_takes(monkeypatch):
    """A garbage collection in a large heap is enough to make a step look expensive."""
    expected = simulate_database(0).digest
    for module in (health, local_planner, overseer):
        monkeypatch.setattr(module, "thread_time", count().__next__)
    assert simulate_database(0).digest == expected
