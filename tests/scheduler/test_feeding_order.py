"""Machines are fed at the end of a pass, however many groups commit."""

import pytest

from multiraft.engine.queues.inbox import PIECE_ROWS
from multiraft.messages import AppendAcks, Appends, Hello, Lane, MessageType, Run
from tests.scheduler.bench_host import BenchHost
from tests.scheduler.many import Nothing

LEADER = Hello("c", 2, 1, "h2:1")


class Follower(Nothing):
    """A host that follows many groups. Each `apply` notes how many rows wait, and whether acks have left."""

    def __init__(self, groups):
        self.host, self.seen, self.last = BenchHost(), [], 1
        self.groups = [self.host.create(id_, hosts=3) for id_ in range(1, groups + 1)]
        for group in self.groups:
            group.machine = self
            self.host.hear(group, 2, MessageType.HEARTBEAT, term=2)
        self.host.settle()
        self.next_appends()

    def apply(self, entries):
        has_acked = any(type(item[2]) is AppendAcks for _, _, item in self.host.wires.sent)
        self.seen.append((self.host.scheduler._inbox.weight, has_acked))
        return super().apply(entries)

    def next_appends(self):
        """One pass finds the last appends synced, and the next, which commit those. Return what it fed."""
        self.host.passes()
        self.host.writer.sync()
        self.host.wires.sent.clear()
        self.seen.clear()
        last, run = self.last, Run.of([b"a"], first=self.last + 1, term=2, origin=2)
        rows = [(each.id, each.generation, 1, 2, 2, min(last, 2), last, last, run) for each in self.groups]
        for part in (rows[:-1], rows[-1:]):
            self.host.scheduler.receive(LEADER, Lane.BULK, [(0, 0, Appends(part))])
        self.host.scheduler.run_pass()
        self.last += 1
        return self.seen[:]


@pytest.mark.parametrize("groups", [64, 2 * PIECE_ROWS])
def test_machines_are_fed_after_the_inbox_and_after_frames_that_are_ready(groups):
    assert Follower(groups).next_appends() == [(0, True)] * groups
