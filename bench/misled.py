"""`multiraft` with a table that is wrong: what is for a group on other hosts first goes to a host without it.

For bench_routes.py.
"""

from __future__ import annotations

from multiraft.cli.main import main
from multiraft.cluster.model.table import GroupRow
from multiraft.cluster.routing.router import Router

_right = Router._addresses


def _wrong(self: Router, row: GroupRow) -> list[str]:
    here = {self.host.address, *(each.address for each in row.members)}
    wrong = [host.address for host in self.table.hosts.values() if host.address not in here]
    return wrong[:1] + _right(self, row)


Router._addresses = _wrong  # type: ignore[method-assign]  # what this program is for

if __name__ == "__main__":
    main()
