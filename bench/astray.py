"""As misled.py, and it never learns: a real host goes the wrong way once, this one does for each write.

For bench_routes.py.
"""

from __future__ import annotations

from collections.abc import Collection

import bench.misled  # noqa: F401 - it makes the table wrong
from multiraft.cli.main import main
from multiraft.cluster.routing.router import Router
from multiraft.types import GroupId

_next = Router.next_address


def _never_learning(self: Router, group: GroupId, asked: Collection[str]) -> str | None:
    if not asked:
        self._direct.pop(group, None)
    return _next(self, group, asked)


Router.next_address = _never_learning  # type: ignore[method-assign]  # what this program is for

if __name__ == "__main__":
    main()
