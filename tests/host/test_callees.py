"""Who may be called is decided when a call leaves: a link can lead to another host after any wait."""

import pytest
import trio

from multiraft import HostUnreachable
from tests.host.helpers import cluster

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("calls", [1, 3], ids=["for the link", "for its turn"])
async def test_a_call_that_has_waited_does_not_reach_a_host_that_turns_out_to_be_a_stranger(tmp_path, calls):
    reached = []

    async def note(body):
        await trio.lowlevel.checkpoint()
        reached.append(body)
        return body

    async def call():
        with pytest.raises(HostUnreachable, match="that the cluster does not know"):
            await caller.call(stranger.address, "internal", b"barred")

    async with cluster(tmp_path, 2) as (caller, stranger):
        for name in ("internal", "introduction"):
            stranger.answer(name, note)
        # As in a cluster: who is at an address is known only once the link is open.
        caller.upper.is_barred = lambda link, name: link.host_id == stranger.id and name == "internal"
        with trio.fail_after(60):
            async with trio.open_nursery() as nursery:
                for _ in range(calls):
                    nursery.start_soon(call)
            await caller.call(stranger.address, "introduction", b"allowed")
    assert reached == [b"allowed"]
