"""`multiraft` with a table that is wrong on purpose.

Each of two groups has the keys of the other there, and what is for either goes to hosts without it first.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import attrs

from multiraft.cli.main import main
from multiraft.cluster.model.table import GroupRow, Table
from multiraft.cluster.routing.router import Router
from multiraft.types import KeyRange

MIDDLE = b"\x80"

_begin, _report, _addresses = Table.__init__, Table.report, Router._addresses


def _exchanged(row: GroupRow) -> GroupRow:
    return attrs.evolve(row, key_range=KeyRange(b"", MIDDLE) if row.id == 2 else KeyRange(MIDDLE))


def begin(self: Table, hosts: Any = (), groups: Iterable[GroupRow] = (), *rest: Any) -> None:
    _begin(self, hosts, map(_exchanged, groups), *rest)


def report(self: Table, row: GroupRow) -> None:
    _report(self, _exchanged(row))


def addresses(self: Router, row: GroupRow) -> list[str]:
    found = _addresses(self, row)
    return [each.address for each in self.table.hosts.values() if each.address not in found] + found


if __name__ == "__main__":
    Table.__init__ = begin  # type: ignore[assignment, method-assign]
    Table.report = report  # type: ignore[method-assign]
    Router._addresses = addresses  # type: ignore[method-assign]
    Router.answered = lambda *_: None  # type: ignore[method-assign]  # nor does it learn
    main()
