"""How a leader checks a membership change before it enters the log.

Why what is checked here is exact. Configurations take effect when they are applied, and the core
takes no change while an earlier one may be unapplied. So a leader that is asked with none pending
has the very membership that the change will meet when it is applied: what is taken here fits then,
on every member, and what is refused here was refused for good and never was in the log. (An
entry in the log that only marks a refusal would reach state machines, which must not see it.)
"""

from __future__ import annotations

import enum

from multiraft.engine.groups.group import Group
from multiraft.engine.groups.members import UNDER_WAY, Change
from multiraft.engine.groups.succession import best_successor
from multiraft.errors import LaterVersion, MembershipRejected
from multiraft.messages import ConfChange


class Verdict(enum.Enum):
    TAKE = enum.auto()
    WAIT = enum.auto()
    """A new leader does not yet know which changes of its predecessors are in force; or the last change
    is done for whoever asked for it, and only this member's own disk is not as far."""
    HAND_OVER = enum.auto()
    """The change takes the leader's vote away. Leadership is being handed over, and the next leader is to
    check it."""


def judge(group: Group, payload: bytes, *, may_hand_over: bool) -> Verdict | str:
    """What the leader does with an encoded change; a text says why it is refused.

    A leader that is removed or demoted hands over first, so that the group is not without one for
    an election timeout. Where only the change makes an heir, it does so half-way (conf_change.py). That may
    fail, or there may be nobody: then it carries the change out itself and steps down when it is in force,
    which is as safe (thesis §4.2.2) but slower.
    """
    raft = group.raft
    if raft.settling or raft.concluding:
        return Verdict.WAIT
    try:
        proposed = ConfChange.decode(payload)
        change = Change.of(proposed)
        if raft.changing:
            return UNDER_WAY
        group.membership.changed(change)
    except (MembershipRejected, LaterVersion, ValueError) as error:
        return str(error)
    objection = raft.objection(proposed)
    if objection is not None:
        return objection
    if may_hand_over and change.resigns(group.member_id):
        heirs = {id_: match for id_, match in group.successors().items() if not change.resigns(id_)}
        if heirs:
            raft.transfer_leadership(best_successor(group, heirs))
            return Verdict.HAND_OVER
    return Verdict.TAKE
