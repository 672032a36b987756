"""Which host carries which member: learned from the first word, and held against any other host.

A member that lost its data folder forgot its vote and what it acknowledged. Under its old id it could vote
twice in one term, or help to elect a leader without what it once acknowledged. A data folder has a random
host id (identity.py), which every connection names. So:

- The first word of a member binds it to the host id that it came from. The binding is on this disk before
  that message counts for anything. Otherwise a power cut could take the binding and leave what followed from
  the message. So first messages wait for the sync of their pass.
- Whatever comes later in the name of that member from another host id counts for nothing. The
  sender is told, and its group stops there with `MemberForgotten`.

A host that moves keeps its folder, and so its id; an address may get another host, which speaks
for members with other ids. Copies of a folder have its id, and are kept out before
(`transport/starts.py`). What this cannot see is in docs/invariants.md.

Bounds: a binding for each listed member of a group, `FIRST_WORDS_MAX` messages for each that is being
bound and what proposals it may have under way, and `TOLD_MAX` senders that are not told again
before the next `TELL_AGAIN_TICKS`.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import partial

from multiraft.engine.groups.group import Group
from multiraft.engine.groups.host_state import HostState
from multiraft.engine.groups.meta import forgotten, with_hosts
from multiraft.engine.groups.replica import has_say_in
from multiraft.engine.peers.peer import PASSED_ON
from multiraft.engine.peers.routes import Routes
from multiraft.engine.peers.sender import Sender
from multiraft.engine.queues.inbox import Inbox
from multiraft.engine.queues.log_batch import LogBatch
from multiraft.errors import MemberForgotten
from multiraft.logs import get_logger
from multiraft.messages import Disowned, Hello, Message, MessageType, OtherGeneration
from multiraft.types import MemberId

logger = get_logger("multiraft")

FIRST_WORDS_MAX = 64
"""Messages of one member that wait for its binding. Further ones are dropped, as if lost on the way.
Proposals are not: they are sent again only when the link broke, and their proposer bounds them."""

TOLD_MAX = 1 << 16
TELL_AGAIN_TICKS = 50


@dataclass(eq=False)
class _Binding:
    """A binding on its way to the disk."""

    host_id: int
    first_words: list[tuple[Hello, Message]]


@dataclass(eq=False, repr=False)
class Bindings:
    """Says which host's messages count for which member, in the groups of this host."""

    _host: HostState
    _sender: Sender
    _routes: Routes
    _inbox: Inbox
    _log: LogBatch
    _host_id: int
    _under_way: dict[tuple[Group, MemberId], _Binding] = field(default_factory=dict)
    _told: set[tuple[Group, int, int]] = field(default_factory=set)

    def tick(self) -> None:
        if self._host.ticks % TELL_AGAIN_TICKS == 0:
            self._told.clear()

    # --- members and hosts ---------------------------------------------------------------------

    def admit(self, peer: Hello, group: Group, message: Message) -> bool:
        """Whether to step `message` now. Asked when `group.hosts` does not know its sender by `peer`.

        False: it is refused, or it is kept until its sender is bound, and then goes back to the inbox.
        """
        sender = message.sender
        if message.type is MessageType.READ_INDEX:
            message.log_term = 0  # only the member's own host knows its term: another may have forgotten it
        if sender == group.member_id or not has_say_in(group, sender):
            self._routes.follow(group, message, peer)
            return True  # not a member by our configuration: the core decides
        if message.type in PASSED_ON:
            return True
        known = group.hosts.get(sender)
        if known is None:
            binding = self._under_way.get((group, sender))
            if binding is None:
                binding = self._bind(peer, group, sender)
            known = binding.host_id
            if known == peer.host_id:
                if len(binding.first_words) < FIRST_WORDS_MAX or message.type is MessageType.PROP:
                    binding.first_words.append((peer, message))
                return False
        if known == peer.host_id:
            return True
        self._refuse(peer, group, sender)
        return False

    def is_stranger(self, peer: Hello, group: Group, sender: MemberId) -> bool:
        """Whether `sender` is bound to another host than `peer`; that is told, if so."""
        known = group.hosts.get(sender)
        if known is None or known == peer.host_id:
            return False
        self._refuse(peer, group, sender)
        return True

    def disowned(self, peer: Hello, group: Group, told: Disowned) -> None:
        """Another host knows our member by another host id."""
        if told.to != group.member_id or told.host_id != self._host_id:
            return  # meant for the host that had this address before
        self._routes.disconnect(group)
        self._host.stop_group(
            group, self.forgotten(group, f"the host at {peer.address} knows it by another data directory")
        )

    def forgotten(self, group: Group, proof: str) -> MemberForgotten:
        """Why the group stops: its member has forgotten what it promised."""
        logger.error("member has lost its Raft state", group=group.id, member=group.member_id, reason=proof)
        return forgotten(group.id, group.member_id, proof)

    def _bind(self, peer: Hello, group: Group, sender: MemberId) -> _Binding:
        binding = self._under_way[group, sender] = _Binding(peer.host_id, [])
        hosts = [each for each in group.meta.hosts.items() if has_say_in(group, each[0])]
        group.meta = with_hosts(group.meta.encoded, *hosts, (sender, peer.host_id))
        self._log.record_meta(group, partial(self._bound, group, sender))
        return binding

    def _bound(self, group: Group, sender: MemberId) -> None:
        """The binding is on disk."""
        binding = self._under_way.pop((group, sender))
        if group.failed is not None:
            return
        hosts = group.meta.hosts
        if unbound := [id_ for id_ in hosts if (group, id_) in self._under_way]:
            hosts = {id_: each for id_, each in hosts.items() if id_ not in unbound}
        group.hosts = hosts
        self._routes.settle(group)
        for peer, message in binding.first_words:
            self._inbox.put_back(peer, [(group.id, group.generation, message)])

    def _refuse(self, peer: Hello, group: Group, sender: MemberId) -> None:
        if not self._may_tell(group, peer.host_id, -1):
            return
        if group.warn(
            ("refused", sender, peer.host_id),
            f"the host at {peer.address} claims to be member {sender}, which belongs to another data "
            f"directory: it lost its data, or is a copy. Remove member {sender}, and let that host join "
            "under a new id",
        ):
            logger.warning(
                "refused a member from another host", group=group.id, member=sender, peer=peer.address
            )
        self._sender.notify(peer.address, (group.id, group.generation, Disowned(sender, peer.host_id)))

    # --- generations -----------------------------------------------------------------------------

    def foreign(self, peer: Hello, group: Group, generation: int, message: Message) -> None:
        """A message of another generation of the group came, and was dropped."""
        if group.failed is not None or not self._may_tell(group, peer.host_id, generation):
            return
        if generation in group.meta.former:
            text = (
                f"the host at {peer.address} still has member {message.sender} from before a force-new and "
                "is ignored. It may have later writes: back it up, remove the group there, and let it join"
            )
        else:
            text = self._other(peer, group, generation)
        if group.warn(("generation", peer.host_id, generation), text):
            logger.warning(
                "dropped messages of another generation",
                group=group.id,
                peer=peer.address,
                generation=generation,
                own=group.generation,
            )
        notice = OtherGeneration(message.sender, generation)
        self._sender.notify(peer.address, (group.id, group.generation, notice))

    def told_foreign(self, peer: Hello, group: Group, generation: int, told: OtherGeneration) -> None:
        """Another host has the group at `generation`, and dropped what we said to it.

        Nobody can tell from here which of the two is to stay, so this group goes on: if it has no
        majority left it can do nothing anyway.
        """
        if group.failed is not None or told.to != group.member_id or told.heard != group.generation:
            return
        if generation == group.generation or generation in group.meta.former:
            return
        if group.warn(("generation", peer.host_id, generation), self._other(peer, group, generation)):
            logger.error(
                "another host has this group at another generation",
                group=group.id,
                peer=peer.address,
                generation=generation,
                own=group.generation,
            )

    @staticmethod
    def _other(peer: Hello, group: Group, generation: int) -> str:
        return (
            f"the host at {peer.address} has group {group.id} at generation {generation:x}, this one at "
            f"{group.generation:x}: one side was created with other members, forced or restored. To keep "
            "the other one, back this one up, remove the group from this host and join again"
        )

    def _may_tell(self, group: Group, host_id: int, generation: int) -> bool:
        """Whether this was not told lately. A host that is refused sends several messages a second."""
        key = (group, host_id, generation)
        if key in self._told or len(self._told) >= TOLD_MAX:
            return False
        self._told.add(key)
        return True
