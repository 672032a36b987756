"""Snapshots that arrive, step by step: the file, raft, the record in the log, the machine, the answer.

The order: the file is whole and on disk; raft takes the snapshot, or does not want it; the log
records it; the machine is restored; only then raft hears that it is done, and the leader of it.
What the group has written behind the snapshot waits as well: raft must hear of the snapshot
before it hears that entries after it are on disk.
"""

from __future__ import annotations

from functools import partial
from itertools import chain, islice
from typing import Any, Final, cast

import attrs
import cbor2

from multiraft import cbor
from multiraft.engine.groups.group import Group
from multiraft.engine.groups.host_state import HostState
from multiraft.engine.groups.members import Membership
from multiraft.engine.liveness.steps import Steps
from multiraft.engine.membership.conf_change import ConfChanges
from multiraft.engine.membership.splits import Splits
from multiraft.engine.peers.bindings import Bindings
from multiraft.engine.peers.routes import Routes
from multiraft.engine.queues.log_batch import AfterSync
from multiraft.engine.snapshots.lines import SMALL_BYTES, SMALL_TIMES
from multiraft.engine.snapshots.take import Snapshots
from multiraft.errors import (
    GroupFailed,
    GroupNotFound,
    LaterVersion,
    MultiraftError,
    NotMember,
    SnapshotUnavailable,
)
from multiraft.events import SnapshotInstalled
from multiraft.interfaces import LoggedState, SnapshotFile, SnapshotOffer, SnapshotSink, SnapshotStore
from multiraft.messages import POSITION_MAX, Hello, Message, MessageType, Snapshot
from multiraft.types import GroupId, Index, Term

WAITING_TIMES: Final = 2
"""Whole files that wait to be installed and deleted, as a multiple of those that may arrive at once."""


@attrs.define(eq=False, slots=False)
class Installer:
    """Received snapshots of a host's groups, until they are the groups' state."""

    _host: HostState
    _store: SnapshotStore
    _snapshots: Snapshots
    _routes: Routes
    _bindings: Bindings
    _steps: Steps
    _conf_changes: ConfChanges
    _splits: Splits
    _received: dict[tuple[GroupId, Index, Term], tuple[SnapshotFile, str]] = attrs.Factory(dict)
    """Files of snapshots that raft took and the log has not recorded yet, and who sent them."""
    installing: dict[Group, list[AfterSync]] = attrs.Factory(dict)
    """Groups whose machine is being restored, and what waits behind that."""

    def deliver(self, group: Group, after_sync: AfterSync) -> None:
        """What `after_sync` waited for is on disk. Only a snapshot that comes before it may still be in the
        way."""
        waiting = self.installing.get(group)
        if waiting is not None:
            waiting.append(after_sync)
        elif after_sync.snapshot is None:
            self._steps.release(group, after_sync.responses)
        else:
            self._install(group, after_sync)

    def snapshot_sink(self, peer: Hello, offer: SnapshotOffer) -> SnapshotSink:
        """Where the transport puts a snapshot it is offered.

        Raises: MultiraftError, if it is not wanted or not now.
        """
        group, snapshots = self._offered(peer, offer), self._snapshots
        pinned = [(each, file) for each, files in snapshots.files.pinned.items() for file in files]
        unsynced = (pair for pair in snapshots.spare.backlog() if not snapshots.is_held(pair[0]))
        if snapshots.is_stuck(group) and group in snapshots.files.pinned:
            raise SnapshotUnavailable(f"group {group.id} has not installed its last snapshot yet")
        is_small = offer.file_bytes <= SMALL_BYTES
        alike = (
            file
            for each, file in chain(pinned, unsynced)
            if (file.file_bytes <= SMALL_BYTES) == is_small and not snapshots.is_stuck(each)
        )
        most = WAITING_TIMES * self._host.config.max_snapshots_received * (SMALL_TIMES if is_small else 1)
        if len([*islice(alike, most)]) == most:
            raise SnapshotUnavailable(f"{most} snapshots wait for their installation; try again later")
        # A durable machine writes the state once more, while the file is still there.
        beside = offer.file_bytes if group.machine.snapshot_on_demand else 0
        promised = sum(file.file_bytes for each, file in pinned if each.machine.snapshot_on_demand)
        sink = self._store.sink(offer, beside, promised)
        snapshots.files.arriving[group] = offer.snapshot.index
        return sink

    def state_told(self, peer: Hello, body: bytes) -> None:
        """A snapshot has come in a message. It gets no file: the log stores it, with the record of it.

        One that cannot be taken counts as lost on the way.
        """
        try:
            *numbers, data = cast("list[Any]", cbor.loads(body))
            generation, sender, to, term = map(cbor.unsigned, numbers)
            file = self._store.in_memory(data)
            point = file.snapshot
            offer = SnapshotOffer(file.group, generation, sender, to, term, point, len(data), file.digest)
            is_sound = file.generation == generation and 0 < point.term <= term <= POSITION_MAX
            if not (is_sound and 0 < point.index <= POSITION_MAX) or self._host.disk_spent:
                return
            group = self._offered(peer, offer)
        except (MultiraftError, cbor2.CBORDecodeError, TypeError, ValueError):
            return
        self._step_snapshot(group, offer, file, peer)

    def state_of(self, group: Group, snapshot: Snapshot) -> LoggedState | None:
        """What the log must store with its record of a received snapshot. None: that has a file."""
        file, _ = self._received[group.id, snapshot.index, snapshot.term]
        return LoggedState(file.generation, [*self._store.read(file)]) if file.data else None

    def _offered(self, peer: Hello, offer: SnapshotOffer) -> Group:
        """The group, if it may take the snapshot."""
        group = self._host.groups.get(offer.group)
        if group is None or group.failed is not None:
            raise GroupNotFound(offer.group)
        if offer.generation != group.generation:
            raise NotMember(
                f"group {offer.group} is at generation {group.generation:x} here, not {offer.generation:x}"
            )
        if self._bindings.is_stranger(peer, group, offer.sender):
            raise NotMember(f"group {offer.group}: member {offer.sender} belongs to another host")
        if offer.to != group.member_id or (
            offer.sender not in group.routes and self._routes.learn(group, offer.sender, peer) is None
        ):
            raise NotMember(f"group {offer.group}: member {offer.to} is not here")
        try:
            Membership.decode(offer.snapshot.data)
        except (LaterVersion, ValueError) as error:
            # Its leader would only send the same again, and without it this member cannot know who belongs to
            # the group.
            failure = GroupFailed(f"group {group.id}, a snapshot: {error}")
            failure.__cause__ = error
            self._host.stop_group(group, failure)
            raise
        # It may take hours to arrive, and nothing else says how far behind this member is.
        group.raft.heard_commit = max(group.raft.heard_commit, offer.snapshot.index)
        return group

    def snapshot_received(self, peer: Hello, offer: SnapshotOffer, sink: SnapshotSink) -> None:
        """A snapshot file is whole and on disk: let raft decide what it is worth."""
        group, file = self._host.groups.get(offer.group), sink.file
        assert file is not None, "a finished sink knows its file"
        if group is None or group.failed is not None:
            return
        self._snapshots.files.arriving.pop(group, None)
        self._snapshots.files.pin(group, file)
        self._host.call_soon(partial(self._step_snapshot, group, offer, file, peer))

    def _step_snapshot(self, group: Group, offer: SnapshotOffer, file: SnapshotFile, peer: Hello) -> None:
        if group.failed is not None:
            return
        # The offer passed these checks, but all three can have changed during the transfer.
        if (
            offer.generation != group.generation
            or offer.to != group.member_id
            or self._bindings.is_stranger(peer, group, offer.sender)
        ):
            self._snapshots.files.refused(group, file)
            return
        before = group.raft.log.unstable.snapshot
        self._steps.step(
            group,
            Message(
                MessageType.SNAP,
                to=offer.to,
                sender=offer.sender,
                term=offer.term,
                snapshot=offer.snapshot,
            ),
        )
        taken = group.raft.log.unstable.snapshot
        if taken is None or taken is before:
            self._snapshots.files.refused(group, file)
        else:
            self._received[group.id, taken.index, taken.term] = (file, peer.address)
        self._host.mark_dirty(group)

    def _install(self, group: Group, after_sync: AfterSync) -> None:
        """The log has recorded a received snapshot: the machine next, and only then the answer."""
        snapshot = after_sync.snapshot
        assert snapshot is not None
        file, sender = self._received.pop((group.id, snapshot.index, snapshot.term))
        group.proposals.skipped()
        self.installing[group] = []

        def done() -> None:
            waiting = self.installing.pop(group)
            if self._host.events.on:
                self._host.events.emit(SnapshotInstalled(group.id, snapshot.index, file.file_bytes, sender))
            complete = not snapshot.conf_state.voters_outgoing
            self._conf_changes.members_changed(group, Membership.decode(snapshot.data), complete)
            self._splits.look(group)
            if not group.raft.joint:
                group.proposals.completed()
            self._steps.release(group, after_sync.responses)
            group.reads.applied(group.applied)
            if group.tail is not None:
                group.tail.waiting.unpark_all()
            for later in waiting:
                self.deliver(group, later)
            self._host.mark_dirty(group)

        self._snapshots.install(group, file, done)

    def forget(self, group: Group) -> None:
        """The group failed: nothing is installed in it any more."""
        self.installing.pop(group, None)
        self._snapshots.forget(group)
        for place in [place for place in self._received if place[0] == group.id]:
            del self._received[place]
