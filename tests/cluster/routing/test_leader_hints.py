"""What a host without a replica believes about a range's leader."""

from tests.cluster.word_fleet import placed, start
from tests.ranges.simulated_cluster import simulated


@simulated
async def test_a_host_that_tells_where_a_range_is_does_not_pass_for_its_leader(fleet):
    owner, asking, _ = await start(fleet, 3, copies=1)
    await placed(fleet, owner.number)
    for _ in range(10):  # it asks a random host
        asking.node.router.forget(1, owner.address)
        assert (await asking.node.router.ask_around(b"a", None)).id == 1
        assert asking.node.leader_of(b"a") is None
    await asking.node.propose(b"a", b"a")
    assert asking.node.leader_of(b"a") == owner.address
