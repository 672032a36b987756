"""State machines that divide, or take in another one: in the host's thread, or in a worker's."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import AbstractContextManager

import attrs

from multiraft.engine.groups.group import Group
from multiraft.engine.groups.halves import Split
from multiraft.engine.groups.members import Membership
from multiraft.engine.groups.unions import Unite
from multiraft.interfaces import StateMachine
from multiraft.messages import Run
from multiraft.types import Entry


@attrs.define(eq=False, kw_only=True)
class Turn(ABC):
    """What a group's machine does at one place in the log. It is fed nothing meanwhile."""

    group: Group
    run: Run
    had_it: bool = False
    """The machine had done it before the host was started."""
    error: BaseException | None = None
    """What the machine raised."""
    store_error: BaseException | None = None
    """What committing it did."""

    @property
    def machines(self) -> list[StateMachine]:
        """The machines that it needs and that may have other calls pending."""
        return [self.group.machine]

    def carry_out(self, batch: Callable[[], AbstractContextManager[object]]) -> None:
        """Have both machines changed, and committed as one."""
        group, run = self.group, self.run
        # A blocking machine gets its new keys only here, behind the queries that were running or waiting.
        if group.machine.blocking and (keys := group.membership.key_range) is not None:
            try:
                group.host.guard.require(group.id, "key_range", setattr, group.machine, "key_range", keys)
            except Exception as error:  # a property that stores them
                self.error = error
                return
        if run.last <= group.machine_at:
            self.had_it = True
            return
        try:
            with batch():
                try:
                    self._act()
                except Exception as error:
                    self.error = error
        except Exception as error:
            self.store_error = error
        group.machine_at = run.last

    @abstractmethod
    def _act(self) -> None:
        """Call the machine."""


@attrs.define(eq=False, kw_only=True)
class Division(Turn):
    """One group's split."""

    split: Split
    founding: Membership
    """What the new group begins with."""
    right: StateMachine | None = None
    """The machine that gets the part. None: the new group has, or had, a member here already, and the part is
    dropped."""

    def _act(self) -> None:
        group, entry = self.group, Entry(self.run.last, self.run.term, self.split.request)
        group.host.guard.call(group.id, "split", group.machine.split, entry, self.right)


@attrs.define(eq=False, kw_only=True)
class Merger(Turn):
    """One group takes in another, which has ended here by then."""

    unite: Unite
    right: Group | None = None
    """None: it is gone, as its state is in this one already."""

    @property
    def machines(self) -> list[StateMachine]:
        left = self.group.machine
        return [left] if self.right is None or self.right.machine is left else [left, self.right.machine]

    def _act(self) -> None:
        assert self.right is not None, "what is not here is in the machine"
        group, entry = self.group, Entry(self.run.last, self.run.term, b"")
        group.host.guard.call(group.id, "merge", group.machine.merge, entry, self.right.machine)
