"""Scenes in which the left group of a merge leaves all hosts of the right one. See merge_mutants.py."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from multiraft.engine.groups.members import Step, Verb
from multiraft.engine.host.unions import _Ending
from multiraft.engine.membership.merges import STUCK_TIMEOUTS, Merges
from multiraft.messages import Envelope, Lane
from multiraft.testing.simulator.network import Network
from multiraft.types import Role
from tests.sim.host import SimHost
from tests.sim.members import Unheard
from tests.sim.merge_scenes import LEFT, RIGHT, SCENES, Cast, _groups
from tests.sim.mutants import replaced
from tests.sim.scenes import _require
from tests.sim.split_scenes import _writes
from tests.sim.stage import Stage

__all__ = ["SCENES"]


def _cast(durable: str = "memory") -> tuple[Cast, SimHost]:
    """With a fourth host, which has no group."""
    stage = Stage(groups=2, spare_hosts=1, change_every_s=1.0, durable=durable)
    *hosts, spare = stage.hosts
    stage.until(lambda: all(RIGHT in _groups(host) for host in hosts) and stage.at_rest())
    left, right = (next(host for host in hosts if stage.leads(host, each)) for each in (LEFT, RIGHT))
    (other,) = [host for host in hosts if host not in (left, right)]
    cast = Cast(stage, left, right, other)
    cast.writes(RIGHT)
    return cast, spare


@contextmanager
def _right_group_is_mute(cast: Cast) -> Iterator[None]:
    """Nothing that it sends arrives, and all else does."""
    real = Network.send

    def send(self: Network, source: SimHost, address: str, lane: Lane, items: Sequence[Envelope]) -> bool:
        rest = [item for item in items if item[0] != RIGHT]
        return not rest or real(self, source, address, lane, rest)

    with replaced(Network, "send", send):
        yield
    for source in cast.all:
        for target in cast.all:
            if source is not target:
                cast.stage.break_lane(source, target, Lane.BULK)  # as with any stream that has lost something


def _move_left(cast: Cast, spare: SimHost) -> None:
    """The spare host gets the only member of the left group."""
    stage = cast.stage
    old = [stage.group(host).member_id for host in cast.all]
    stage.add(cast.left, spare, Role.VOTER)
    stage.until(lambda: stage.group(spare).member_id in stage.group(spare).raft.conf_state().voters)
    stage.change(spare, *(Step(Verb.REMOVE, member) for member in old))
    stage.until(lambda: all(stage.group(host).removed is not None for host in cast.all))


def _delete_left(cast: Cast) -> None:
    for host in cast.all:
        cast.stage.cluster.invariants.forget(host, LEFT)
        host.registry.remove_group(LEFT, Unheard())
    cast.stage.until(lambda: not any(LEFT in host.journal.durable for host in cast.all))


def _is_frozen(cast: Cast) -> list[bool]:
    return [cast.stage.group(host, RIGHT).membership.frozen is not None for host in cast.all]


def _is_thawed(cast: Cast) -> None:
    stage = cast.stage
    cast.writes(RIGHT)
    groups = [stage.group(host, RIGHT) for host in cast.all]
    _require(all(each.membership.version > 0 for each in groups), "it was frozen")
    _require(not any(each.meta.spared or each.warnings for each in groups), "nothing of that is left")


def the_left_group_is_elsewhere_when_the_thaw_is_due() -> None:
    """The right group's leader does nothing until the old left members are deleted, and power fails."""
    cast, spare = _cast()
    stage = cast.stage
    with replaced(Merges, "_drive", lambda *_: None):
        cast.freeze()
        stage.until(lambda: all(_is_frozen(cast)))
        _move_left(cast, spare)
        _delete_left(cast)
        stage.run((STUCK_TIMEOUTS + 1) * stage.election_s)
        warnings = stage.group(cast.other, RIGHT).warnings.values()
        _require(
            any("is frozen until it merges into group 1" in each for each in warnings), "people are told"
        )
        for host in cast.all:
            host.stop(power_lost=True)
    for host in cast.all:
        host.restart()
    _is_thawed(cast)


def the_left_group_is_elsewhere_when_the_freeze_comes() -> None:
    """That is in the log of the right leader alone until the old left members are deleted."""
    cast, spare = _cast()
    with _right_group_is_mute(cast):
        cast.ask()
        _move_left(cast, spare)
        _delete_left(cast)
        _require(not any(_is_frozen(cast)), "nobody has applied it")
    _is_thawed(cast)


def removed_left_members_have_forgotten_a_union() -> None:
    """They are removed before they say that the right group is deleted, so the left one names it no more.

    A restart brings the right members back, empty. They must not go on.
    """
    cast, spare = _cast("lazy")
    stage = cast.stage
    with replaced(_Ending, "delete", lambda _: None), replaced(Merges, "is_awaited", lambda *_: False):
        cast.ask()
        stage.until(lambda: all(stage.group(host).membership.unions for host in cast.all))
        _move_left(cast, spare)
        stage.run(stage.election_s)
        for host in cast.all:
            host.stop(power_lost=True)
    with replaced(Merges, "end", lambda *_, **__: None):  # put off, as the model allows
        for host in cast.all:
            host.restart()
        stage.until(lambda: all(_is_frozen(cast)))
        stage.run(10 * stage.election_s)
        _require(all(_is_frozen(cast)), "a group that was taken in is not thawed")
    _writes(stage, spare, LEFT, 20 * stage.election_s)


SCENES |= {
    name: scene
    for name, scene in list(globals().items())
    if callable(scene) and getattr(scene, "__module__", "") == __name__ and not name.startswith("_")
}
