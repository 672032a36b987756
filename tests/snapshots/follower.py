"""A follower whose log outgrows the budget, with state machines that use the freedom of their interface."""

from multiraft import StateMachine
from multiraft.messages import MessageType, Run
from tests.host.machines import Journal
from tests.scheduler.bench_host import BenchHost

BUDGET = 1 << 20
GROUP, LEADER, TERM = 7, 2, 2
PADDING = b" " * (BUDGET // 8)
ENDS = ["a change", "an ignored proposal", "an entry of Raft's own"]


class Listed(Journal):
    """In memory. It drops the padding of entries, so its state fits into the log, and ignores blank ones.

    Attributes:
        drive: What it has made durable. It is all that outlasts a power cut.
        calls: The hooks that were called, in order.
    """

    def __init__(self, drive):
        super().__init__()
        self.drive, self.calls = drive, []

    def apply(self, entries):
        self.entries += [(entry.index, entry.data.strip()) for entry in entries if entry.data.strip()]
        return [None] * len(entries)

    def snapshot(self):
        self.calls.append("snapshot")
        return self.chunks(b"".join(super().snapshot()))

    def chunks(self, state):
        return [state]

    def sync(self):
        self.calls.append("sync")

    def discard(self):
        self.calls.append("discard")
        self.drive.clear()


class Lazy(Listed):
    """Its chunks can be read once, and some are empty."""

    def chunks(self, state):
        for chunk in (b"", state[:5], b"", state[5:]):
            assert "discard" not in self.calls
            yield chunk


class Recycling(Listed):
    """Each chunk overwrites the one before, as with `readinto`."""

    def chunks(self, state):
        buffer = bytearray()
        for start in range(0, len(state), 16):
            buffer[:] = state[start : start + 16]
            yield buffer


class Filed(Listed):
    """Too large for the log. Its chunks are in a sequence that is no list."""

    def chunks(self, state):
        return (state, PADDING)


class Blocking(Lazy):
    blocking = True


class Odd(Listed):
    """False, equal to everything and unhashable, as a collection or a dataclass may be."""

    __hash__ = None

    def __len__(self):
        return 0

    def __eq__(self, _):
        return True


class Stored(Listed):
    """Durable, and yet has snapshot files. Neither `apply` nor `restore` is durable before `sync`."""

    def __init__(self, drive):
        super().__init__(drive)
        self.entries = [*drive]

    @property
    def applied_index(self):
        return self.entries[-1][0] if self.entries else 0

    def sync(self):
        super().sync()
        self.drive[:] = self.entries


class OnDemand(Stored, Lazy):
    snapshot_on_demand = True


class BlockingOnDemand(OnDemand):
    blocking = True


class Eager(OnDemand):
    """It is durable further than it was asked to be."""

    def apply(self, entries):
        results = super().apply(entries)
        self.drive[:] = self.entries
        return results


MACHINES: list[type[StateMachine]] = [
    *(Listed, Lazy, Recycling, Filed, Blocking, Odd),
    *(Stored, OnDemand, BlockingOnDemand, Eager),
]


class Follower:
    """Member 1 of three. The test plays the leader, and moves the disk and the workers step by step.

    Attributes:
        wanted: The state of a machine that has all that the leader has committed.
    """

    def __init__(self, kind, **settings):
        self.wanted, self._last = [], 1
        self._kind, self._drive, self._settings = kind, [], settings
        self._open(None)
        self.group = self.host.create(GROUP, hosts=3)
        self.machine = self.group.machine

    def _open(self, files):
        settings = {"max_log_bytes": BUDGET, "segment_bytes": BUDGET // 4} | self._settings
        self.host = BenchHost(files, lambda _: self._kind(self._drive), **settings)

    def restart(self):
        """After a power cut. The leader says again what is committed, but sends no entry."""
        self._open(self.host.power_cut())
        self.host.settle()
        self.group = self.host.scheduler.groups[GROUP]
        self.machine = self.group.machine
        fields = {"term": TERM, "log_term": TERM, "index": self._last, "commit": self._last}
        self.host.hear(self.group, LEADER, MessageType.APP, **fields)

    def append(self, padding=b""):
        """The leader sends one more entry, which is committed."""
        self.wanted.append((self._last + 1, data := b"%d" % (self._last + 1)))
        self._send(data + padding, origin=LEADER)

    def _send(self, data, origin):
        before, self._last = self._last, self._last + 1
        run = Run.of([data], first=self._last, term=TERM, origin=origin, sequence=self._last if origin else 0)
        fields = {"log_term": min(before, TERM), "index": before, "commit": self._last, "runs": [run]}
        self.host.hear(self.group, LEADER, MessageType.APP, term=TERM, **fields)

    def receive_snapshot(self):
        """The leader sends a snapshot from beyond the end of this log."""
        self._last += 10
        self.wanted = [(self._last, b"x")]
        self.host.receive_snapshot(self.group, self._last)

    def write_until_a_snapshot_starts(self, ends_with="a change"):
        """Returns with the first call of `snapshot` or `sync` made, and nothing done that follows it.

        `ends_with`: one of `ENDS`, for the last entry before the snapshot.
        """
        for _ in range(100):
            self.append(PADDING)
            if ends_with != "a change":
                self._send(b"", origin=LEADER if ends_with == "an ignored proposal" else 0)
            self.host.settle()
            assert not self.machine.calls, "only a tick starts one"
            self.host.tick()
            while not self.machine.calls and self.step():
                pass
            if self.machine.calls:
                return
        raise AssertionError("the budget takes no snapshot")

    def step(self, held=None):
        """Let one part do its waiting work, but not the one named `held`. Returns whether there was any."""
        host = self.host
        host.passes()
        for name, part, work in (
            ("applier", host.apply_executor, host.apply_executor.run),
            ("worker", host.snapshot_executor, host.snapshot_executor.run),
            ("disk", host.writer, host.writer.sync),
        ):
            if part.jobs and name != held:
                work()
                return True
        return False

    def rest(self):
        for _ in range(3):
            self.host.settle()
            self.host.tick()
        self.host.settle()

    def assert_whole(self):
        """It has all of the leader's state, goes on from there, and still has it after a power cut."""
        for _ in range(2):
            self.rest()
            assert (self.host.failures, self.group.failed) == ([], None), self.group.failed
            assert self.machine.entries == self.wanted, (self.machine.entries, self.wanted)
            status = self.group.status()
            assert status.first_index - 1 <= status.snapshot_index <= status.applied
            self.append()
            self.rest()
            assert self.machine.entries == self.wanted, (self.machine.entries, self.wanted)
            self.restart()


def during_a_snapshot(kind, ends_with="a change"):
    """Followers that have paused after each step of a snapshot for the budget, from its start to its end."""
    for steps in range(20):
        follower = Follower(kind)
        follower.write_until_a_snapshot_starts(ends_with)
        is_over = not all(follower.step() for _ in range(steps))
        if is_over:
            assert follower.group.status().snapshot_index > 2
            return
        yield follower
    raise AssertionError("the snapshot does not end")
