"""`multiraft` with a table that is wrong: what is for a group on other hosts first goes to a host without it.

For bench_routes.py.
"""

from __future__ import annotations

from collections.abc import Collection

from multiraft.cli.main import main
from multiraft.cluster.router import Router
from multiraft.cluster.table import GroupRow
from multiraft.types import GroupId

_right, _next = Router._addresses, Router.next_address


def _wrong(self: Router, row: GroupRow) -> list[str]:
    here = {self.host.address, *(each.address for each in row.members)}
    wrong = [host.address for host in self.table.hosts.values() if host.address not in here]
    return wrong + _right(self, row)


def _never_learning(self: Router, group: GroupId, asked: Collection[str]) -> str | None:
    """A real host goes the wrong way once. This one does each time."""
    if not asked:
        self._direct.pop(group, None)
    return _next(self, group, asked)


Router._addresses = _wrong  # type: ignore[method-assign]  # what this program is for
Router.next_address = _never_learning  # type: ignore[method-assign]  # the same

if __name__ == "__main__":
    main()
