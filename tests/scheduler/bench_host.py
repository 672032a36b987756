"""One scheduler on parts that a test moves by hand: its disk, its workers, its clock and its peers."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any

from multiraft.agreement import HostSettings
from multiraft.config import HostConfig
from multiraft.engine.environment import Environment
from multiraft.engine.groups.group import Group
from multiraft.engine.groups.members import Change, Membership, predefined
from multiraft.engine.groups.meta import GroupMeta
from multiraft.engine.groups.proposals import QueuedChange
from multiraft.engine.host.recovery import Recovery
from multiraft.engine.host.registry import Registry
from multiraft.engine.host.upgrade_note import UpgradeFile
from multiraft.engine.scheduler.scheduler import Scheduler
from multiraft.errors import MultiraftError
from multiraft.interfaces import MachineFactory, SnapshotOffer
from multiraft.messages import (
    ConfState,
    Envelope,
    Hello,
    Lane,
    Message,
    MessageType,
    ProposalRefused,
    Snapshot,
)
from multiraft.storage.memory import MemoryFiles
from multiraft.storage.snapshots import SnapshotFiles
from multiraft.storage.store import Store, open_store
from multiraft.storage.writer import Job, Work
from multiraft.types import GroupId, Index, Member, MemberId
from tests.host.machines import Journal

ADDRESS = "h1:1"
PASSES_MAX = 1000


class HeldWriter:
    """A log's writer whose disk works only when it is told to."""

    def __init__(self, work: Work) -> None:
        self._work = work
        self.jobs: list[Job] = []

    def submit(self, job: Job) -> None:
        self.jobs.append(job)

    def sync(self) -> None:
        """Everything that was submitted gets to the disk."""
        jobs, self.jobs = self.jobs, []
        if jobs:
            self._work.perform(jobs)
            self._work.finished(jobs, None)

    def close(self) -> None:
        """What is not on the disk by now is lost, as in a crash."""


class HeldExecutor:
    """A worker thread whose jobs run only when it is told to."""

    def __init__(self) -> None:
        self.jobs: list[tuple[Callable[[], Any], Callable[[Any, BaseException | None], None]]] = []

    def submit(self, job: Callable[[], Any], done: Callable[[Any, BaseException | None], None]) -> None:
        self.jobs.append((job, done))

    def run(self) -> None:
        jobs, self.jobs = self.jobs, []
        for job, done in jobs:
            result, failure = None, None
            try:
                result = job()
            except Exception as error:
                failure = error
            done(result, failure)


Transfer = tuple[str, SnapshotOffer, Callable[[int], Iterator[bytes]], Callable[[BaseException | None], None]]
"""Where to, what, its bytes from an offset on, and who is told what came of it."""


class Wires:
    """A transport that keeps what was sent."""

    def __init__(self) -> None:
        self.sent: list[tuple[str, Lane, Envelope]] = []
        self.transfers: list[Transfer] = []
        self.is_full = False

    def connect(self, address: str) -> None:
        """Nobody answers."""

    def send(self, address: str, lane: Lane, items: Sequence[Envelope]) -> bool:
        if self.is_full:
            return False
        self.sent += [(address, lane, item) for item in items]
        return True

    def send_snapshot(
        self,
        address: str,
        offer: SnapshotOffer,
        chunks: Callable[[int], Iterator[bytes]],
        done: Callable[[BaseException | None], None],
    ) -> None:
        self.transfers.append((address, offer, chunks, done))

    def release(self, address: str) -> None:
        """There is nothing to close."""

    def messages(self, kind: MessageType) -> list[Message]:
        found = [item[2] for _, _, item in self.sent]
        return [each for each in found if type(each) is Message and each.type is kind]

    def refusals(self) -> list[ProposalRefused]:
        return [item[2] for _, _, item in self.sent if type(item[2]) is ProposalRefused]


class Answer:
    """A waiter that keeps what it was told."""

    def __init__(self) -> None:
        self.value: Any = None
        self.error: Exception | None = None
        self.told = False

    def resolve(self, value: object) -> None:
        assert not self.told
        self.told, self.value = True, value

    def fail(self, error: Exception) -> None:
        assert not self.told
        self.told, self.error = True, error


class BenchHost:
    """The scheduler under test. `settle` lets everything happen that can; until then nothing does."""

    def __init__(
        self,
        files: MemoryFiles | None = None,
        machines: MachineFactory | None = None,
        *,
        number: int = 1,
        epoch: int = 1,
        connect: Callable[[Hello], Any] = lambda _: Wires(),
        **settings: Any,
    ) -> None:
        self.files = MemoryFiles() if files is None else files
        self.number = number
        self.hello = Hello("c", number, epoch, f"h{number}:1")
        self.config = HostConfig(data_dir="/data", listen=self.hello.address, **settings)
        self.time = 0.0
        self.look_s = 0.0
        """What each look at the clock costs."""
        self.failures: list[MultiraftError] = []
        self.wires = connect(self.hello)
        self.apply_executor = HeldExecutor()
        self.snapshot_executor = HeldExecutor()
        self.store: Store = open_store(
            self.files,
            "/data",
            random=lambda n: n // 2,
            on_failure=self._failed,
            writer=self._make_writer,
            segment_bytes=1 << 18,  # a restart reads all of it
            total_bytes=self.config.max_log_bytes,
        )
        environment = Environment(
            clock=self,
            random=lambda n: (n // 2 + 3 * (number - 1)) % n,  # so that not all stand at once
            store=self.store,
            snapshots=SnapshotFiles(self.files, "/data"),
            transport=self.wires,
            apply_executor=self.apply_executor,
            snapshot_executor=self.snapshot_executor,
            pool_executor=self.apply_executor if self.config.machine_threads > 1 else None,
            machines=(lambda _: Journal()) if machines is None else machines,
            hello=self.hello,
            upgrade_note=UpgradeFile(self.files, "/data"),
            runner=self,
        )
        self.scheduler = Scheduler(self.config, environment)
        self.scheduler.admission.open()  # these tests fill the passes themselves
        self.registry = Registry(self.scheduler, environment)
        self.recovery = Recovery(self.scheduler, environment, self.registry)
        self.registry.load_groups()

    def wake_in(self, seconds):
        pass

    def wake(self) -> None:
        """Tests run the passes."""

    def fail(self, error: MultiraftError) -> None:
        self.failures.append(error)

    def _make_writer(self, work: Work) -> HeldWriter:
        self.writer = HeldWriter(work)
        return self.writer

    def _failed(self, error: MultiraftError) -> None:
        self.scheduler.fail(error)

    def now(self) -> float:
        self.time += self.look_s
        return self.time

    # --- what happens --------------------------------------------------------------------------

    def passes(self) -> None:
        """Run passes until there is nothing more to do without the disk or a worker."""
        for _ in range(PASSES_MAX):
            if not self.scheduler.run_pass():
                return
        raise AssertionError("the scheduler never comes to rest")

    def settle(self) -> None:
        """Let disk, workers and scheduler go on until nothing is left."""
        for _ in range(PASSES_MAX):
            self.passes()
            if not (self.writer.jobs or self.apply_executor.jobs or self.snapshot_executor.jobs):
                return
            self.writer.sync()
            self.apply_executor.run()
            self.snapshot_executor.run()
        raise AssertionError("the host never comes to rest")

    def tick(self, count: int = 1) -> None:
        for _ in range(count):
            self.time += self.config.tick_interval_s
            self.passes()

    def create(self, group_id: GroupId = 7, *, hosts: int = 1) -> Group:
        """A group whose member of this host's number is here."""
        answer = Answer()
        self.start_creating(answer, group_id, hosts=hosts)
        self.settle()
        assert answer.error is None
        return self.scheduler.groups[group_id]

    def start_creating(self, answer: Answer, group_id: GroupId = 7, *, hosts: int = 1) -> None:
        membership = predefined([Member(number, f"h{number}:1") for number in range(1, hosts + 1)])
        self.registry.create_groups({group_id: (membership, GroupMeta(self.number))}, answer)

    def propose(self, group: Group, *payloads: bytes) -> list[Answer]:
        answers = []
        for payload in payloads:
            answers.append(Answer())
            group.proposals.queue(payload, answers[-1])
        self.scheduler.mark_dirty(group)
        return answers

    def change(self, group: Group, change: Change) -> Answer:
        """A program asks for a change of members, a split or a freeze; all happens that can."""
        answer = Answer()
        group.proposals.changes.append(QueuedChange(change.conf_change().encode(), answer))
        self.scheduler.mark_dirty(group)
        self.settle()
        return answer

    def hear(
        self,
        group: Group,
        sender: MemberId,
        kind: MessageType,
        *,
        host_id: int | None = None,
        generation: int | None = None,
        **fields: Any,
    ) -> None:
        """A message of another member arrives; it is handled in the next pass."""
        message = Message(kind, to=group.member_id, sender=sender, **fields)
        host_id = sender if host_id is None else host_id
        hello = Hello("c", host_id, 1, f"h{sender}:1", HostSettings.of(self.config))  # set like this one
        at = group.generation if generation is None else generation
        self.scheduler.receive(hello, Lane.BULK, [(group.id, at, message)])

    def acknowledge(self, group: Group, *members: MemberId) -> None:
        """These members have all of the log of a group that is led here; all happens that can."""
        for member in members:
            self.hear(group, member, MessageType.APP_RESP, term=group.raft.term, index=group.raft.last_index)
        self.settle()

    def elect(self, group: Group) -> None:
        """Member 1 leads, by the vote of member 2."""
        self.scheduler._steps.stand(group)
        self.settle()
        self.hear(group, 2, MessageType.PRE_VOTE_RESP, term=group.raft.term + 1)
        self.settle()
        self.hear(group, 2, MessageType.VOTE_RESP, term=group.raft.term)
        self.settle()
        assert group.status().role == "leader"

    def receive_snapshot(
        self, group: Group, index: Index, members: Membership | None = None, joint: ConfState | None = None
    ) -> None:
        """Member 2, which leads at term 2, has sent a snapshot; it is handled in the next pass.

        `members`: default: those that the log begins with. `joint`: their joint configuration, if any.
        """
        self.transfer_snapshot(group, index, members, joint)()

    def transfer_snapshot(
        self,
        group: Group,
        index: Index,
        members: Membership | None = None,
        joint: ConfState | None = None,
        sender: MemberId = 2,
    ) -> Callable[[], None]:
        """As `receive_snapshot`, up to the whole file. Returns the call that announces it."""
        point = group.log.snapshot_point
        snapshot = Snapshot(index, 2, point.conf_state, point.data)
        if members is not None:
            snapshot = Snapshot(index, 2, joint or members.conf_state(), members.encode())
        theirs = SnapshotFiles(MemoryFiles(), "/data")
        state = Journal()
        state.entries = [(index, b"x")]
        file = theirs.write(group.id, group.generation, snapshot, state.snapshot())
        offer = SnapshotOffer(
            group.id, group.generation, sender, group.member_id, 2, snapshot, file.file_bytes, file.digest
        )
        hello = Hello("c", sender, 1, f"h{sender}:1")
        sink = self.scheduler.snapshot_sink(hello, offer)
        for chunk in theirs.raw(file, 0):
            sink.write(chunk)
        sink.finish()
        return partial(self.scheduler.snapshot_received, hello, offer, sink)

    def power_cut(self) -> MemoryFiles:
        """What the disk holds after one; the host is not used any more."""
        self.files.crash(lambda _: 0)
        return self.files
