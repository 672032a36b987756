"""An entry reaches its machine once or never: alone or with others, inline, in the worker or in the pool."""

import pytest

from multiraft.engine.groups.halves import Split
from multiraft.engine.groups.members import Change, Step, Verb
from multiraft.engine.groups.proposals import LEADERSHIP_CHANGED
from multiraft.engine.groups.unions import Freeze, Thaw
from multiraft.engine.scheduler import scheduler
from multiraft.errors import MembershipRejected, OutcomeUnknown, StateMachineFailed
from multiraft.messages import EntryKind, Hello, Lane, MessageType, ProposalRefused, Run
from multiraft.storage.memory import MemoryFiles
from tests.host.machines import Journal
from tests.host.test_recovery import data_of
from tests.scheduler.bench_host import Answer, BenchHost

FREEZE = Change(merging=Freeze(6, 1, 0, (1, 2, 3)))


class Durable(Journal):
    """`synced` is what a power cut leaves."""

    def __init__(self, entries=()):
        self.entries, self.synced = [*entries], [*entries]

    @property
    def applied_index(self):
        return self.entries[-1][0] if self.entries else 0

    def sync(self):
        self.synced = [*self.entries]

    def split(self, entry, right):
        self.entries.append((entry.index, b"split"))
        if right is not None:
            right.entries = [(entry.index, b"half")]


@pytest.fixture(params=["inline", "worker", "pool"])
def start(request):
    def start(files=None, entries=(), *, on_demand=False, **settings):
        def make(group):
            machine = Durable(entries if group == 7 else ())
            machine.blocking, machine.snapshot_on_demand = request.param != "inline", on_demand
            return machine

        host = BenchHost(files, make, machine_threads=1 + (request.param == "pool"), **settings)
        return host, host.scheduler.groups.get(7) or host.create(7, hosts=3)

    return start


def send(host, group, *items, together=True, term=2, commits=True):
    """Member 2 appends and commits runs, changes or lists of proposals: in one pass, or in one each."""
    for item in items:
        run, log = item, group.raft.log
        if isinstance(item, Change):
            run = Run.of([item.conf_change().encode()], EntryKind.CONF_CHANGE_V2, origin=2)
        elif isinstance(item, list):
            run = Run.of(item, origin=2)
        place = {"index": log.last_index, "log_term": log.last_term}
        host.hear(group, 2, MessageType.APP, term=term, runs=[run.placed(log.last_index + 1, term)], **place)
        host.settle()
        if commits and (not together or item is items[-1]):
            host.hear(group, 2, MessageType.HEARTBEAT, term=term, commit=log.last_index)
            host.settle()


def forwarded(host):
    runs = [each.runs[0] for each in host.wires.messages(MessageType.PROP)]
    host.wires.sent.clear()
    return runs


@pytest.mark.parametrize("together", [False, True])
@pytest.mark.parametrize("kept", range(6))
def test_a_durable_machine_gets_what_it_lacks_wherever_it_stands_in_a_run(start, kept, together):
    host, group = start()
    send(host, group, [b"a", b"b", b"c"], *[[b"d", b"e"]] * together)
    entries = group.machine.entries
    host, group = start(host.power_cut(), entries[:kept])
    if together:  # else the first entries to be applied end where the machine stands
        host.hear(group, 2, MessageType.HEARTBEAT, term=2, commit=entries[-1][0])
    send(host, group, [b"f"], together=together)
    assert group.machine.entries[:-1] == entries


@pytest.mark.parametrize("kept", [2, 3])
def test_a_split_is_not_repeated_in_a_machine_that_has_it(start, kept):
    host, group = start()
    send(host, group, [b"a"], Change(split=Split(8, 1, b"")), [b"b"])
    entries = group.machine.entries
    host, group = start(host.power_cut(), entries[:kept])
    send(host, group, [b"c"])
    assert data_of(group) == [b"a", b"split", b"b", b"c"]


@pytest.mark.parametrize("together", [False, True])
def test_a_proposal_behind_a_freeze_takes_effect_once_after_the_thaw(start, together):
    host, group = start()
    send(host, group, [b"a"])
    answers = host.propose(group, b"b", b"c")
    host.settle()
    send(host, group, FREEZE, [b"lost"], *forwarded(host), Change(merging=Thaw()), together=together)
    assert (data_of(group), answers[0].told) == ([b"a"], False)
    send(host, group, *forwarded(host))
    assert [each.value for each in answers] == [(2, b"b"), (3, b"c")]
    host, group = start(host.power_cut())
    send(host, group, [b"d"])
    assert data_of(group) == [b"a", b"b", b"c", b"d"]


@pytest.mark.parametrize("together", [False, True])
def test_nothing_is_applied_or_acknowledged_behind_a_failure(start, together):
    host, group = start()
    send(host, group, [b"a"])
    (answer,) = host.propose(group, b"b")
    host.settle()
    behind = [Change((Step(Verb.DEMOTE, 3),)), *forwarded(host)]
    send(host, group, [b"poison"], *behind, together=together)
    assert isinstance(group.failed, StateMachineFailed)
    assert isinstance(answer.error, OutcomeUnknown)
    assert (data_of(group), group.applied) == ([b"a"], 2)


@pytest.mark.parametrize("together", [False, True])
@pytest.mark.parametrize("kind", ["proposal", "change", "frozen"])
def test_another_members_entry_with_the_same_number_settles_nothing(start, kind, together):
    host, group = start()
    send(host, group, [b"a"])
    answer = host.change(group, Change((Step(Verb.DEMOTE, 3),))) if kind == "change" else None
    answer = answer or host.propose(group, b"b")[0]
    host.settle()
    (own,) = forwarded(host)
    other = Run.of(own.payloads, own.kind, origin=3, sequence=own.sequence)
    items = [FREEZE, other, Change(merging=Thaw())] if kind == "frozen" else [other, [b"c"]]
    send(host, group, *items, together=together)
    assert (answer.told, forwarded(host)) == (False, [])


@pytest.mark.parametrize("change", [Step(Verb.DEMOTE, 3), Split(8, 1, b""), FREEZE.merging])
def test_a_change_that_no_longer_fits_when_it_is_applied_is_rejected(start, change):
    host, group = start()
    send(host, group, [b"a"])
    field = {Step: "steps", Split: "split", Freeze: "merging"}[type(change)]
    answer = host.change(group, Change(expected=0, **{field: (change,) if field == "steps" else change}))
    send(host, group, Change((Step(Verb.DEMOTE, 2),)), *forwarded(host), [b"b"])
    assert isinstance(answer.error, MembershipRejected)
    assert (data_of(group), group.membership.version, [*host.scheduler.groups]) == ([b"a", b"b"], 3, [7])


@pytest.mark.parametrize("together", [False, True])
@pytest.mark.parametrize("committed", range(4))
def test_only_what_the_old_leader_did_not_commit_goes_to_the_next_one(start, committed, together):
    """A first copy may have arrived, so the refusal of a resent run proves nothing about any part of it."""
    host, group = start()
    send(host, group, [b"a"])
    answers = host.propose(group, b"b", b"c", b"d")
    host.settle()
    (run,) = forwarded(host)
    host.scheduler.peer_up(leader := Hello("c", 2, 1, "h2:1"), Lane.BULK)
    host.settle()
    assert [each.sequence for each in forwarded(host)] == [run.sequence]
    for done, payload in enumerate(run.payloads[:committed]):
        refusal = ProposalRefused(1, run.sequence + done, LEADERSHIP_CHANGED)
        host.scheduler.receive(leader, Lane.BULK, [(7, group.generation, refusal)])
        send(host, group, Run.of([payload], origin=1, sequence=run.sequence + done))
    answers += host.propose(group, b"e")
    host.hear(group, 2, MessageType.HEARTBEAT, term=3, commit=2)
    send(host, group, Run.of([b""]), *[Run.of([b""])] * together, term=3)
    send(host, group, *forwarded(host), term=3, together=together)
    assert [each.value for each in answers] == [(2, b"b"), (3, b"c"), (4, b"d"), (5, b"e")]


@pytest.mark.parametrize("on_demand", [False, True])
@pytest.mark.parametrize("reason", ["interval", "caller", "member"])
def test_a_durable_machine_is_synced_before_each_compaction(start, reason, on_demand):
    settings = {"snapshot_interval_entries": 3} if reason == "interval" else {}
    host, group = start(MemoryFiles(), on_demand=on_demand, snapshot_keep_entries=0, **settings)
    for _ in range(2):
        send(host, group, [b"a", b"b", b"c"])
        if reason != "interval":
            host.scheduler.want_snapshot(group, Answer() if reason == "caller" else None)
        host.settle()
        assert group.machine.synced[-1][0] == group.log.first_index() - 1 == group.applied


@pytest.mark.parametrize("threads", [1, 2])
@pytest.mark.parametrize("unwritten", ["nothing", "append", "overwrite", "snapshot"])
def test_the_commit_index_of_an_applied_change_covers_only_committed_entries_on_disk(
    monkeypatch, unwritten, threads
):
    """The change is applied while the core has a later commit index, and the group waits for its turn."""

    def make(_):
        machine = Journal()
        machine.blocking = True
        return machine

    host = BenchHost(machines=make, machine_threads=threads)
    group, *others = (host.create(id_, hosts=3) for id_ in (7, 8, 9))
    send(host, group, [b"a"], Change((Step(Verb.DEMOTE, 3),)), [b"tail"], commits=False)
    host.hear(group, 2, MessageType.HEARTBEAT, term=2, commit=3)
    host.passes()  # the worker has the proposal, and the change waits for it
    if unwritten == "snapshot":
        host.transfer_snapshot(group, 9)()
    elif unwritten != "nothing":
        index, term = (5, 2) if unwritten == "append" else (4, 3)
        run = Run.of([b"b"], first=index, term=term, origin=2)
        host.hear(group, 2, MessageType.APP, term=term, log_term=2, index=index - 1, commit=index, runs=[run])
    for other in others:
        host.scheduler.mark_dirty(other)
    with monkeypatch.context() as patch:
        patch.setattr(scheduler, "LOG_BYTES_PASS_MAX", 0)  # one turn in each pass
        host.scheduler.run_pass()
        host.apply_executor.run()
        host.scheduler.run_pass()
    host.writer.sync()
    assert group.membership.version == 3
    host = BenchHost(host.power_cut())
    host.settle()
    group = host.scheduler.groups[7]
    assert (group.failed, group.raft.last_index) == (None, 4)
    restarted = {"append": (3, [b"a", b"tail"]), "snapshot": (0, [])}.get(unwritten, (3, [b"a"]))
    assert (group.membership.version, data_of(group)) == restarted
