"""The scheduler: one plain object that moves every group of a host forward, pass by pass.

Arriving frames, finished writes and proposals only fill queues. A pass drains them, steps the
cores, and gathers what all groups have to say: one frame per peer and lane, one batch for the
log, one round of applying. Its cost follows the groups that have work, never those that exist.

    proposals, reads ─┐
    inbox (frames) ───┼─> step ─> dirty groups ─> ready ─┬─> sender ──> transport (at once)
    finished writes ──┘                                  ├─> batch ───> log ──> responses, later
                                                         └─> applier ─> results to waiters

ready.py says what may leave before the log is synced, and what may not.

There is no trio here and no clock of its own: the engine and the simulator both drive it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import partial

import attrs

from multiraft.config import HostConfig
from multiraft.engine.environment import Environment
from multiraft.engine.groups.group import Group
from multiraft.engine.groups.host_state import HostState
from multiraft.engine.groups.prefetch import TURN, WINDOW, prefetch
from multiraft.engine.groups.proposals import Waiter
from multiraft.engine.liveness.attachments import Attachments
from multiraft.engine.liveness.beat_timer import BeatTimer
from multiraft.engine.liveness.elections import Elections
from multiraft.engine.liveness.heartbeats import Heartbeats
from multiraft.engine.liveness.leader_balance import LeaderBalance, first_voter
from multiraft.engine.liveness.machine_work import MachineWork
from multiraft.engine.liveness.probation import Probation
from multiraft.engine.liveness.pulses import Pulses
from multiraft.engine.liveness.quiescence import Quiescence
from multiraft.engine.liveness.slowness import Slowness
from multiraft.engine.liveness.stalls import Stalls
from multiraft.engine.liveness.steps import Steps
from multiraft.engine.membership.conf_change import ConfChanges
from multiraft.engine.membership.joining import Joining
from multiraft.engine.membership.removal import Removals
from multiraft.engine.membership.splits import Splits
from multiraft.engine.membership.staging import Staging
from multiraft.engine.peers.arrears import Arrears
from multiraft.engine.peers.bindings import Bindings
from multiraft.engine.peers.catch_up import CatchUp
from multiraft.engine.peers.clocks import Clocks
from multiraft.engine.peers.greetings import Greetings
from multiraft.engine.peers.questions import Questions
from multiraft.engine.peers.roll_call import RollCall
from multiraft.engine.peers.routes import Routes
from multiraft.engine.peers.sender import Sender
from multiraft.engine.peers.upgraded import Upgraded
from multiraft.engine.queues.apply_job import PIECE_S
from multiraft.engine.queues.committed import Committed
from multiraft.engine.queues.inbox import MESSAGES_MAX, Inbox
from multiraft.engine.queues.log_batch import LogBatch
from multiraft.engine.queues.machine_access import MachineAccess
from multiraft.engine.queues.results import Results
from multiraft.engine.scheduler.applied import Applied
from multiraft.engine.scheduler.apply import Applier
from multiraft.engine.scheduler.fast_path import FastPath
from multiraft.engine.scheduler.pass_plan import APPLY_UNTIL, CALLS_UNTIL, TURNS_LEAST, TURNS_UNTIL, PassPlan
from multiraft.engine.scheduler.ready import ReadyHandler
from multiraft.engine.scheduler.receive import Dispatcher
from multiraft.engine.scheduler.requests import Requests
from multiraft.engine.scheduler.ticker import Ticker
from multiraft.engine.snapshots.install import Installer
from multiraft.engine.snapshots.send import STATE, SnapshotSender
from multiraft.engine.snapshots.shrink import LogShrinker
from multiraft.engine.snapshots.take import Snapshots
from multiraft.errors import CorruptRecord, GroupNotFound, HostClosed, MultiraftError, StorageFailed
from multiraft.interfaces import SnapshotOffer, SnapshotSink, WriteBatch
from multiraft.messages import WELCOME, Envelope, Hello, Lane, entry_bytes, has_entries
from multiraft.statistics import Histogram, SchedulerStatistics, Timings
from multiraft.status import StagingStatus
from multiraft.types import DIRECTORY, GroupId, MemberId, ReadMode

BACKLOG_MESSAGES = 1024
"""Messages and rows waiting for a pass above which a host is behind: some 50 ms of work."""

LOG_BYTES_PASS_MAX = 64 << 20
"""Payload for the log after which a pass leaves other groups to the next one."""

LOG_BYTES_WAITING_MAX = 256 << 20
"""Payload on its way to the disk above which the log takes no entries from other hosts. While the disk here
hangs their leaders go on, as the others are a quorum, and each may send `max_inflight_bytes` ahead."""

CLOCK_CHECK_GROUPS = 32
"""Groups between two looks at the clock within a pass."""

LOG_BYTES_BEHIND = 8 << 20
"""With more waiting for the log, the disk limits what the host admits."""


class Scheduler(HostState):
    """All groups of one host. Implements `Receiver`."""

    def __init__(self, config: HostConfig, environment: Environment) -> None:
        super().__init__(config, environment)
        own, random = environment.hello, environment.random
        store, transport, files = environment.store, environment.transport, environment.snapshots
        self._store = store
        self._plan = PassPlan(config.max_pass_s)
        self.pass_cpu = Histogram()
        """CPU time of sampled passes, measured by the caller of `run_pass`."""
        now, leases = self.clock.now(), config.read_mode is ReadMode.LEASE
        ticker = self._ticker = Ticker(now, config.tick_interval_s, config.election_ticks, leases=leases)
        interval_s = config.heartbeat_ticks * config.tick_interval_s
        self._beat_timer = BeatTimer(now + interval_s, interval_s)
        """When beats are due: a tick may be late, they may not."""
        self._thawed_at = now
        """When this host had last been frozen for an election timeout."""
        self._cpu_clock = environment.cpu_clock
        self._beaten_cpu_s = self._cpu_clock()
        self._tick_after: tuple[int, int, int] | None = None
        """A tick is due; it is counted when what had arrived till then is handled."""
        self._still = False
        """After the last pass nobody was awake, nor asleep until a certain tick: ticks come with beats."""
        self._collecting = True
        """The collector runs at once, or a host that crashes soon after each start would never get to it."""
        self._catching_up = False
        """The last pass had no time for all the catch-ups that could start."""
        self._stopped: set[Group] = set()

        # From the ground up: each part is handed what stands below it.
        inbox = self._inbox = Inbox()
        log = self._log = LogBatch(self, store)
        committed = self._committed = Committed(self)
        access = self.machine_access = MachineAccess(self, environment.machines)
        results = self._results = Results(self)

        sender = self._sender = Sender(self, transport)
        greetings = self._greetings = Greetings(self, sender)
        routes = self._routes = Routes(self, sender, greetings, own.host_id)
        bindings = self._bindings = Bindings(self, sender, routes, inbox, log, own.host_id)
        questions = self.questions = Questions(self, sender, own)
        self.clocks = Clocks(own, self.clock, environment.wall_clock, questions)
        self.stalls = Stalls(self, log, questions)
        self._roll_call = RollCall(self, own, sender, routes, questions, self.clocks)

        attachments = self._attachments = Attachments(self, own, sender)
        probation = self.probation = Probation(self, questions)
        balance = self._balance = LeaderBalance(config, questions, probation)
        self.arrears = Arrears(self, questions)
        self._catch_up = CatchUp(self, self.arrears)
        steps = self._steps = Steps(self, sender, routes, bindings, attachments, balance, self._catch_up)
        pulses = self._pulses = Pulses(self, own, sender, committed, bindings, attachments, steps, probation)
        heartbeats = Heartbeats(self, sender, routes, committed, bindings, attachments, steps)
        elections = self.elections = Elections(self, sender, inbox, steps, random)
        self._quiescence = Quiescence(self, attachments, steps, heartbeats, elections)

        joining = self.joining = Joining(self, sender, greetings, own)
        removals = self._removals = Removals(self, sender, routes, log)
        staging = self._staging = Staging(self)
        splits = self.splits = Splits(self, log, questions, environment.departed)
        changes = self._conf_changes = ConfChanges(self, log, routes, steps, removals, staging, splits)

        self.upgraded = Upgraded(self, routes, questions, environment.upgrade_note)
        snapshots = Snapshots(self, files, committed, access, log, splits, store, questions, self.upgraded)
        self._snapshots = snapshots
        self.shrinker = LogShrinker(self, store, snapshots)
        installer = self._installer = Installer(
            self, files, snapshots, routes, bindings, steps, changes, splits
        )
        questions.responds[STATE] = installer.state_told
        snapshot_sender = SnapshotSender(self, transport, snapshots, questions, self.arrears)
        self._snapshot_sender, self._catch_up.probe_answered = snapshot_sender, snapshot_sender.answered

        applied = self._applied = Applied(self, attachments, steps, removals, results, snapshots)
        self._applier = Applier(self, committed, access, changes, applied, splits)
        self.slowness = Slowness(
            self, questions, balance, self._applier, self.stalls, environment.syncs, environment.cpu_clock
        )
        fast_path = FastPath(self, sender, log, committed, bindings, attachments, steps)
        requests = self._requests = Requests(
            self, sender, fast_path, splits, staging, questions, results, elections, own
        )
        self.machine_work = MachineWork(self, self.stalls.hung, self._applier, requests)
        self._ready = ReadyHandler(
            self, ticker, log, committed, sender, routes, attachments, steps, elections, balance, staging,
            snapshot_sender, installer, fast_path, requests,
        )  # fmt: skip
        self._dispatcher = Dispatcher(
            self, inbox, ticker, sender, bindings, heartbeats, pulses, elections, steps,
            joining, questions, removals, fast_path, requests,
        )  # fmt: skip

    # --- the pass ------------------------------------------------------------------------------

    def run_pass(self) -> bool:
        """Do what there is to do, for about twice `max_pass_s` if there is that much. True: there is more.

        The order, and what bounds each part (whatever is left stays in line, and comes first the next
        time). T is `max_pass_s`, or down to half of it after passes that took much longer all the same
        (pass_plan.py): with very many groups at work what is not cut takes longer, and so does everything
        where others want the processor.

        1. what workers and the log have done, until 2 T; if that is not all, the pass ends there, as
           nothing may overtake it
        2. what has arrived, in pieces, the lane of liveness and votes first (inbox.py), until T, and
           one piece at least. Beats that are due by the clock are noted before, and leave with this pass; a
           tick that only waited for it, on a host at rest, is counted before.
        3. a tick, if one is due and all that had arrived by then is handled: its groups until T, or for two
           fifths of T if that is longer. The next tick does not begin before all groups had this one
        4. groups whose session has ended or begun are told, until T, and one piece at least
           (session_changes.py); then followers that are behind get their backlogs, for T (catch_up.py)
        5. the groups that are dirty, oldest first, for T, but not beyond 2 T, and a fifth of T at least;
           no longer than that while state machines are behind. Then members that need a snapshot get their
           turns (snapshots/send.py)
        6. what machines lack after a restart, in what is left of that, and one piece at least (committed.py)
        7. what all of this has to say to other hosts leaves, so that they work while this one applies
        8. state machines in this thread get what is committed, until 2.5 T, and one piece at least; beside
           others 256 results of a large run are handed out, and not in every pass (results.py); then queries
           that found no time earlier get as long as one piece
        9. while old segments of the log can be emptied, a piece of that (storage/collector.py)
        10. what the pass has for the log, and what 8 and 9 have to say to others

        The clock is looked at between pieces: 32 messages or groups, 128 rows, or one `apply`, which is sized
        by the time of the last (apply_job.py). So no part starves another, and no group the others of its
        part. What is not cut is one entry, and what one job of the worker finished.
        """
        started, whole = self.clock.now(), self._plan.seconds
        deadline = started + whole
        if self._calls:
            self._make_calls(started + CALLS_UNTIL * whole)
        if self.failure is not None:
            return False
        if not self._calls:
            if self._ticker.next_at <= started or self._beat_timer.due_at <= started:
                self._look_at_clock(started, deadline)
            if self._inbox.weight:
                self._receive(deadline)
            self._count_tick(started, deadline)
            if self._pulses.session_changes.due:
                self._pulses.session_changes.go_on(deadline)
            self._catching_up = bool(self._catch_up.queues) and self._release_backlogs(whole)
            if self.admission.due_at <= started:
                self.admission.look(started, self._log.waiting_bytes > LOG_BYTES_BEHIND)
            self._requests.crowded = len(self._dirty) >= self._requests.crowd_groups
            if self._dirty or self._committed.awaited or self._committed.others:
                # A time of its own: were it what ticking and the inbox left over, a host that is behind
                # would take in more than it finishes, pass after pass, and never get out of that.
                now = self.clock.now()
                deadline = now + TURNS_LEAST * whole
                if not self._applier.behind:
                    deadline = max(deadline, min(now + whole, started + TURNS_UNTIL * whole))
            if self._snapshot_sender.waiting:
                self._snapshot_sender.see(self._dirty)
            if self._dirty:
                self._take_turns(deadline)
            if self._snapshot_sender.is_due:
                self._snapshot_sender.advance()
            if self._committed.awaited or self._committed.others:
                self._committed.replay(deadline)
        merges = self.splits.merges
        if merges.frozen or merges.freezing:
            merges.drive()
        self._send_and_feed(started + APPLY_UNTIL * whole)
        if self._results.groups:
            self._results.hand_out(self.ticks)
        if self._requests.queries:
            self._requests.flush_queries()
        if self._requests.deferred:
            self._requests.answer_deferred(self.clock.now() + PIECE_S)
        # New queries must not overtake those that wait.
        self.query_s_max = -1.0 if self._requests.deferred else self.query_s + PIECE_S
        if self._collecting:
            self._collect_segments()
        self._send()
        ready = self._ready
        self._log.flush(ready.written)
        self._plan.took(self.clock.now() - started, len(self.groups))
        # Work that asked for a pass during this one is done, or `_has_more` sees it.
        self._pass_is_due = False
        self._still = not (self.awake or self._quiescence.due or self.elections.is_giving_way)
        return self._has_more(started)

    def _make_calls(self, deadline: float) -> None:
        """Make the calls that workers and the log have queued. Nothing may overtake those left: what they
        report happened before anything else that waits."""
        calls = self._calls
        while calls:
            calls.popleft()()
            if calls and self.clock.now() > deadline:
                break

    def _receive(self, deadline: float) -> None:
        """Handle what waits in the inbox, piece by piece, until `deadline`; one piece at least."""
        while self._inbox.weight:
            self._dispatcher.hear_piece()
            if self._inbox.weight and self.clock.now() > deadline:
                break

    def _release_backlogs(self, seconds: float) -> bool:
        """Let followers catch up for so long, unless it is the turn of new entries. True: there is more."""
        now = self.clock.now()
        if now < self._catch_up.yields_until and (self._log.under_way or self._dirty):
            return not self._log.under_way  # the end of that write brings the next pass
        return self._catch_up.release(self._steps, now + seconds)

    def _look_at_clock(self, started: float, deadline: float) -> None:
        """Note beats that are due, and a tick, which is counted when what had arrived is handled."""
        ticker = self._ticker
        if ticker.next_at <= started and not ticker.counting and self._tick_after is None:
            if self._still and started < ticker.next_at + self.config.tick_interval_s:
                # The tick was due before these messages arrived, and only waited for a pass. If it were
                # counted after them, it would look like a tick of silence since.
                ticker.counting = ticker.take(started)
                self._quiescence.begin_tick()
                self._go_on_ticking(deadline)
            else:
                self._tick_after = self._inbox.mark()
        if self._beat_timer.due_at <= started:
            self.slowness.woken(started - self._beat_timer.due_at)
            self._note_freeze(self._beat_timer.due_at, started)
            self._beat_timer.beaten(started)
            self._pulses.beat()

    def _note_freeze(self, due_at: float, now: float) -> None:
        """Set `overdue_ms` for an election timeout, which lets the host read what its sockets hold."""
        timeout_s = self.config.election_ticks * self.config.tick_interval_s
        cpu_before_s, self._beaten_cpu_s = self._beaten_cpu_s, self._cpu_clock()
        # A host that computes is late too, but repeats would only add to its work.
        if now - (self._beaten_cpu_s - cpu_before_s) > due_at + timeout_s:
            # A host whose every pass is that late would send the same writes back for ever.
            has_run = due_at > self._thawed_at + timeout_s
            self.overdue_ms = self.clocks.now_ms() - int(1000 * timeout_s) if has_run else 0
            self._thawed_at = now
        elif now > self._thawed_at + timeout_s:
            self.overdue_ms = 0

    def _count_tick(self, started: float, deadline: float) -> None:
        """All that had arrived is handled: count the tick that waited for that, if any."""
        ticker = self._ticker
        if self._pulses.paced:
            self._pulses.paced = False
            self._beat_timer.heard(started)
            if self._beat_timer.due_at <= started:
                self.slowness.woken(0.0)
                self._note_freeze(started, started)
                self._beat_timer.beaten(started)
                self._pulses.beat()
        self.behind = self._is_behind(started)
        # Only after what arrived: a host that was paused must not time out a leader whose
        # messages are already here (LIVENESS of raft, thesis §6.4.1). But not after what came
        # later, or a stream of messages that never ceases would stop the heartbeats.
        if self._tick_after is not None and self._inbox.is_past(self._tick_after):
            self._tick_after = None
            if ticker.take(started):
                self._quiescence.begin_tick()
                ticker.counting = True
        if ticker.counting:
            self._go_on_ticking(deadline)
        # A host that was paused owes ticks. Until raft has counted them it may believe in a lease that is
        # over, so no read is answered that counts on one.
        ticker.owed = ticker.counting or ticker.next_at <= started
        if self._dispatcher.late_reads and not ticker.owed:
            self._dispatcher.read_late()

    def _is_behind(self, now: float) -> bool:
        """See `HostState.behind`."""
        late = now - self._ticker.next_at
        return self._inbox.weight > BACKLOG_MESSAGES or late > self.config.tick_interval_s

    def _has_more(self, started: float) -> bool:
        """Whether another pass is to follow at once."""
        committed = self._committed
        return bool(
            self._calls
            or self._dirty
            or self._applier.behind
            or self._catching_up
            or self.admission.due_at <= started
            or self._results.groups
            or self._requests.deferred
            or self._inbox.weight
            or self._ticker.counting
            or self._pulses.session_changes.due
            or committed.awaited
            or (committed.others and committed.replays)
            or self._ticker.next_at <= started
        )

    @property
    def crowded(self) -> bool:
        """Whether the last pass had business of so many groups that fuller passes are cheaper."""
        return self._requests.crowded

    @property
    def last_pass_s(self) -> float:
        return self._plan.last_s

    @property
    def next_tick_at(self) -> float:
        return self._ticker.next_at

    @property
    def next_wake_at(self) -> float:
        """When the next pass is due if nothing else calls for one: for beats, or for a tick.

        While nobody is awake, or waits for a certain tick, nothing hangs on a tick but how soon a silence is
        noticed. Then it is counted with the next beats, within an interval: one wake-up instead of two.
        """
        tick_at = self._ticker.next_at
        if self._still:
            tick_at += self.config.tick_interval_s
        return min(self._beat_timer.due_at, tick_at)

    def _take_turns(self, deadline: float) -> None:
        dirty, self._dirty = self._dirty, []
        self._results.see(dirty, self.ticks)
        log, before = self._log, self._log.pass_bytes
        for count, group in enumerate(dirty, 1):
            if count % WINDOW == 2:
                prefetch(dirty, count - 1, TURN)
            group.dirty = False
            if group.failed is None:
                self._ready.turn(group)
            late = count % CLOCK_CHECK_GROUPS == 0 and self.clock.now() > deadline
            if late or log.pass_bytes - before >= LOG_BYTES_PASS_MAX:
                # Those left go first next time, before whoever became dirty meanwhile.
                del dirty[:count]  # a copy would touch every group
                dirty += self._dirty
                self._dirty = dirty
                break

    def _send_and_feed(self, deadline: float) -> None:
        """Feed state machines what is committed. Frames leave first: none waits for a slow machine."""
        if self.traces.under_way:
            self.traces.look()
        self._send()
        committed, results = self._committed, self._results
        if committed.inline:
            results.see(committed.inline, self.ticks)
        if committed.blocking:
            results.see(committed.blocking, self.ticks)
        self._applier.flush(deadline)

    def _send(self) -> None:
        """All that is gathered for other hosts leaves."""
        # Attachments that ended are told before any acknowledgement of a beat leaves: `Attachments.check`
        # runs whenever a core has moved, whether its group has a turn in this pass or not.
        if self._attachments.queued:
            self._pulses.flush()
        if self._sender.sending:
            for peer in self._sender.flush():
                self._pulses.lost(peer)

    def _go_on_ticking(self, deadline: float) -> None:
        """Tell groups that a tick interval is over; when all were told, everybody else."""
        now = self.clock.now()
        if self._quiescence.go_on(max(deadline, now + 0.4 * self.config.max_pass_s)):
            self._ticker.counting = False
            self._tick(now)

    def _tick(self, now: float) -> None:
        self.elections.tick()
        self._committed.tick()
        self._applier.tick()
        self._pulses.tick()
        self._requests.tick(now)
        self.shrinker.tick()
        if self._snapshots.busy:
            self._snapshots.start()
        self._snapshot_sender.tick()
        self.arrears.tick()
        self.machine_access.tick()
        self.joining.tick()
        self._removals.tick()
        self._staging.tick()
        self.splits.tick()
        self._bindings.tick()
        if DIRECTORY in self.groups:
            self._roll_call.tick(now)
        if self.config.balance_leaders and self.reclaims_leaders and not (self.disk_full or self.delay_s):
            for group in self._balance.tick():
                group.raft.transfer_leadership(group.member_id, WELCOME)
                self.mark_dirty(group)
        if self.ticks % (10 * self.config.election_ticks) == 0:
            self._greetings.repeat()
            for peer in self._sender.sweep(self._roll_call.lingering()):
                self._pulses.released(peer)
                self._routes.released()
            self.events.refresh()
        if self.ticks % self.config.election_ticks == 0:
            self._collecting = True
            self._snapshots.look_around()
            self.upgraded.look()
        self.guard.tick(now)
        self.stalls.tick(now)
        self.machine_work.tick(now)
        self.slowness.tick(now)

    def _collect_segments(self) -> None:
        """One bounded step of the log's collector, while there is something to do."""
        try:
            collection = self._store.collect(settled=self.shrinker.pace.settled)
        except (CorruptRecord, StorageFailed) as error:
            self.fail(error)
            return
        self._collecting = collection.more

    def snapshot_sink(self, peer: Hello, offer: SnapshotOffer) -> SnapshotSink:
        """Where the transport puts a snapshot it is offered."""
        return self._installer.snapshot_sink(peer, offer)

    def snapshot_received(self, peer: Hello, offer: SnapshotOffer, sink: SnapshotSink) -> None:
        """A snapshot file is whole and on disk."""
        self._installer.snapshot_received(peer, offer, sink)

    def peer_down(self, address: str, lane: Lane, reason: str) -> None:
        """Our stream to `address` is not open."""
        self._pulses.peer_down(address, lane)
        self._routes.peer_down(address, lane, reason)

    def receive(self, peer: Hello, lane: Lane, items: list[Envelope]) -> None:
        """Queue one frame for the next pass. A word that needs none, and has nothing before it, is heard."""
        if not self._inbox.weight and self.failure is None and self.questions.hear(peer, items):
            return
        credit = self.append_credit
        if (
            self.disk_spent
            or (credit is not None and credit <= 0)
            or self._log.waiting_bytes > LOG_BYTES_WAITING_MAX
        ):
            # Drop the appends. To their leaders they are lost on the way, and are sent again. What is already
            # committed still reaches state machines, and votes and beats go on.
            items = [item for item in items if not has_entries(item[2])]
        elif credit is not None:
            self.append_credit = credit - entry_bytes(items)
        self._inbox.put(peer, lane, items)
        self.need_pass()

    def peer_up(self, peer: Hello, lane: Lane) -> None:
        """Our stream to another host is open (again)."""
        self.clocks.peer_up(peer)
        self._pulses.peer_up(peer, lane)
        self._routes.peer_up(peer, lane)
        if lane is Lane.LIVENESS:
            self.call_soon(partial(self.elections.reached, peer.address))

    @property
    def log_backlog_bytes(self) -> int:
        """Payload that was submitted to the log and is not on disk yet."""
        return self._log.waiting_bytes

    @property
    def has_room(self) -> bool:
        """Whether streams may be read on."""
        return self._inbox.weight < MESSAGES_MAX

    def is_listed(self, address: str) -> bool:
        """Whether some group here has a member at that address."""
        peer = self._sender.peers.get(address)
        return address in self._routes.far or (peer is not None and bool(peer.groups))

    def look_at(self, address: str) -> None:
        """Stay in touch with the host at an address, whoever it is: members may have moved there."""
        self.call_soon(partial(self._sender.look_at, address))

    def placed_by_hand(self) -> list[GroupId]:
        return self._balance.placed_by_hand()

    def pin(self, group: Group) -> None:
        self._balance.pin(group)

    def has_declined(self, group: Group) -> bool:
        return self._balance.has_declined(group)

    def usual_leader(self, group: Group) -> MemberId | None:
        return first_voter(group)

    def declined(self, group: Group) -> None:
        """The member here was told to step down."""
        self._balance.declined(group)

    def want_snapshot(self, group: Group, waiter: Waiter | None) -> None:
        """Take a snapshot of the group as soon as may be."""
        self._snapshots.want(group, waiter)

    def file_found(self, group: Group) -> None:
        """The group was opened with a `snapshot_file`."""
        self._snapshots.spare.add(group)

    def make_durable(self, group: Group) -> None:
        """Have the group's state on disk soon, so that its log is not needed."""
        self._snapshots.due(group)

    # --- groups come and go: registry.py -----------------------------------------------------------

    @property
    def had_removals(self) -> bool:
        return self._removals.any_local

    def add_group(self, group: Group) -> None:
        """The group is here from now on."""
        self.groups[group.id] = group
        self.arrived(group)
        if group.failed is not None:
            return  # never connected: nobody hears it, and nothing reaches its core
        if group.removed is not None:
            self._removals.linger(group)
        self._routes.connect(group)
        self.mark_dirty(group)  # if only for its time to begin

    def drop_group(self, group: Group, error: MultiraftError) -> None:
        """The group is not here any more, and stops with `error` if it has not."""
        del self.groups[group.id]
        if group.failed is None:
            group.stop(error)
        self._stopped.discard(group)
        self._routes.disconnect(group)
        self.elections.forget(group)

    def groups_made(self, groups: Iterable[Group]) -> None:
        """New groups, after `add_group`: have leaders elected."""
        self.elections.created(groups)

    def half_made(self, parent: Group, new: Group, *, stands: bool) -> None:
        """The group was split off `parent`, and is open here. `stands`: its member here is to lead it."""
        self.splits.born(parent, new)
        self.elections.created([new], stands=stands)
        self._balance.began_here([new])

    def groups_found(self, groups: list[Group]) -> None:
        """Groups found in the log, after `add_group`: have leaders elected, and machines brought up to it."""
        self.elections.restarted(groups)
        self._balance.began_here(groups)
        self._committed.restarted(groups)

    def submit(self, batch: WriteBatch, done: Callable[[], None]) -> None:
        """Write a batch that the caller has filled; `done` is called between two passes."""
        self._log.submit(batch, done)

    def adopt_generation(self, group: Group, generation: int) -> None:
        """A blank member, which knows nothing of its group yet, is to be of this generation."""
        group.meta = attrs.evolve(group.meta, generation=generation)
        group.generation = generation
        self.call_soon(partial(self._record_generation, group))

    def _record_generation(self, group: Group) -> None:
        if group.failed is None:
            self._log.record_meta(group)

    def stopped(self, group: Group) -> None:
        """The group has failed, or was stopped on purpose: nobody may count on it any more."""
        self.leading.pop(group, None)
        self.tally.forget(group.id)
        self._balance.forget(group)
        if not isinstance(group.failed, GroupNotFound):  # then it is not here any more
            self._stopped.add(group)
        self._attachments.check(group)
        self._installer.forget(group)
        self._snapshot_sender.forget(group)
        self.shrinker.forget(group)
        self.splits.forget(group)
        self._requests.forget(group)
        self._committed.forget(group)

    def stopped_groups(self) -> set[Group]:
        """Those that are still here."""
        self._stopped = {group for group in self._stopped if self.groups.get(group.id) is group}
        return self._stopped

    def record_meta(self, group: Group, then: Callable[[], None]) -> None:
        """Write the group's metadata with the next pass, and call `then` when it is durable."""
        self._log.record_meta(group, then)
        self.need_pass()

    def may_be_emptied(self, group: Group) -> bool:
        """Whether the group's state went to another in a merge that is still to be replayed."""
        return self.splits.merges.may_be_emptied(group)

    def run_query(self, group: Group, request: object, waiter: Waiter) -> None:
        """Call the machine's `query`, in its worker thread if it is a blocking one."""
        self._requests.run_query(group, request, waiter)

    def staging_status(self, group: Group) -> Mapping[MemberId, StagingStatus]:
        """Why staging members of a group that leads here are not promoted yet."""
        return self._staging.status(group)

    @property
    def pending(self) -> bool:
        """Whether anything that a caller waits for is under way."""
        return (
            self._log.under_way > 0
            or bool(self._calls)
            or self._applier.busy
            or self.pending_calls.awaited
            or any(group.awaited for group in self.groups.values() if group.failed is None)
        )

    def close(self) -> None:
        """Stop all groups; what still waits fails with `HostClosed`. Writes the last commits."""
        error = HostClosed("the host was closed")
        self.stalls.store = None  # it closes next, and statistics may still be asked for
        batch = self._store.batch()
        for group in self.groups.values():
            if group.failed is None:
                group.stop(error)
                # Not needed for safety; it saves a restarted host the wait for its leader.
                state = group.log.hard_state
                # Only up to where the log on disk is the same as raft's. Behind that, the disk still holds
                # entries that raft has replaced but not yet handed out to be written.
                unstable = group.raft.log.unstable
                commit = min(group.raft.committed, unstable.offset - 1)
                if commit > state.commit and group.unsynced == 0 and unstable.snapshot is None:
                    batch.hard_state(group.id, attrs.evolve(state, commit=commit))
        self.pending_calls.stop(error)
        self.admission.open()
        if self.failure is None:
            self.failure = error
            self.events.end(error)
            if batch:
                self._store.submit(batch, lambda: None)

    def timings(self, syncs: Histogram) -> Timings:
        """How long things took; `syncs` is the log's."""
        return Timings(
            writes=self.write_probe.histogram.durations(),
            reads=self.read_probe.histogram.durations(),
            passes=self._plan.histogram.durations(),
            syncs=syncs.durations(),
            applies=self._applier.took.durations(),
        )

    def statistics(self) -> SchedulerStatistics:
        """How much went through since the host was opened. Costs no more with more groups at rest."""
        leading = len(self.leading)
        return SchedulerStatistics(
            groups=len(self.groups),
            at_rest=self._quiescence.count_at_rest(self._pulses.attached, leading),
            leading=leading,
            stopped=len(self.stopped_groups()),
            passes=self._plan.histogram.count,
            pass_ms_max=self._plan.histogram.max_ms,
            pass_histogram_ms=self._plan.histogram.buckets(),
            pass_cpu_ms_max=self.pass_cpu.max_ms,
            pass_cpu_histogram_ms=self.pass_cpu.buckets(),
            applied_entries=self._applied.entries,
            proposed_runs=self._requests.proposed_runs,
            snapshots_taken=self._snapshots.taken,
            lost_messages=self._sender.lost_messages,
            inbox_messages=self._inbox.weight,
            holding_log=self.shrinker.holding(),
            uncommitted_bytes=self.budget.used,
            disk_free_bytes=self.disk_free_bytes,
        )
