"""Members that are removed: what their hosts do, and how they learn of it.

For programs a group stops at once when its member here is removed. The member itself lives on: the
others learn that the removal is committed with the next append, or by some beat soon; if the leader
dies before, they may still need this one's vote to elect another, by the configuration they know. They may
need it for a long while, and for ever if this was one of two members. So a removed member goes on answering
until the group is deleted here; it never stands for election, says nothing by itself, and after some election
timeouts gives its links up. That is so, too, for one that was only told: by the configuration in its log it
might stand, but whoever has its removal in the log may need its vote.
"""

from __future__ import annotations

import attrs

from multiraft.engine.groups.group import Group
from multiraft.engine.groups.host_state import HostState
from multiraft.engine.peers.routes import Routes
from multiraft.engine.peers.sender import Sender
from multiraft.engine.queues.log_batch import LogBatch
from multiraft.errors import MemberRemoved
from multiraft.events import OwnMemberRemoved
from multiraft.messages import Removal
from multiraft.types import MemberId

LINGER_TIMEOUTS = 10
"""Election timeouts for which a removed member keeps its links."""


class Removals:
    """The removed members of this host, and those that groups led here have removed."""

    def __init__(
        self,
        host: HostState,
        sender: Sender,
        routes: Routes,
        log: LogBatch,
    ) -> None:
        self._sender = sender
        self._routes = routes
        self._host = host
        self._events = host.events
        self._log = log
        self._election_ticks = host.config.election_ticks
        self.any_local = False
        """Whether this host has had a removed member since it opened."""
        self._leaving: dict[Group, int] = {}
        """Groups whose member here was removed, and the tick at which they fall silent."""
        self._to_tell: list[tuple[int, Group, MemberId, str]] = []
        """Members that this host removed as leader: their ids, their addresses, and the tick at which to tell
        them."""

    def removed(self, group: Group) -> None:
        """This host's member was removed: for programs the group stops at once."""
        if group.removed is not None or group.failed is not None:
            return
        error = MemberRemoved(f"member {group.member_id} was removed from group {group.id}")
        group.meta = attrs.evolve(group.meta, removed=True)
        self._log.record_meta(group)
        group.set_removed(error)
        if self._events.on:
            self._events.emit(OwnMemberRemoved(group.id, group.member_id))
        self.linger(group)

    def linger(self, group: Group) -> None:
        """The removed member goes on answering, since its removal or since a restart after it."""
        self.any_local = True
        self._leaving[group] = self._host.ticks + LINGER_TIMEOUTS * self._election_ticks

    def tell_later(self, group: Group, member: MemberId, address: str) -> None:
        """Tell a member, in a while, that it was removed.

        It may never hear it otherwise: nobody sends it the log any more. But it may be needed for
        a while, see above.
        """
        self._to_tell.append((self._host.ticks + self._election_ticks, group, member, address))

    def tick(self) -> None:
        """Silence removed members whose time is over, and tell those that may not know."""
        if not self._leaving and not self._to_tell:
            return
        for group in [group for group, due in self._leaving.items() if due <= self._host.ticks]:
            del self._leaving[group]
            if group.failed is None and group.removed is not None:
                self._routes.disconnect(group)
        due, self._to_tell = self._to_tell, []
        for told in due:
            tick, group, id_, address = told
            if tick > self._host.ticks:
                self._to_tell.append(told)
            elif group.failed is None:
                # Tell it again whenever there is a link: the member may wait for a leader while its host is
                # away.
                self._sender.notify(address, (group.id, group.generation, Removal(id_)))
