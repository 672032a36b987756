"""Which host a client asks next. The policy of both `connect` and `Client`; it does no I/O.

1. All calls go to one host until it fails. It then goes to the end of the list, for later calls too.
2. A host that answers nothing for `attempt_s` has failed, even if no single caller waited that long.
3. A client stays with the cluster that answered first.
"""

from __future__ import annotations

from collections.abc import Iterable
from hashlib import blake2b
from typing import Final

CLUSTER_HEADER: Final = "Multiraft-Cluster"
"""In a request, the identity that the client expects. In the response, the host's."""
ANY_CLUSTER: Final = "*"
MISDIRECTED: Final = 421
"""The HTTP status with which a host refuses a request for another cluster."""
PAUSE_S_MIN: Final = 0.02
PAUSE_S_MAX: Final = 0.5


def identity(cluster_id: str, *generations: Iterable[int]) -> str:
    """A cluster's name, which is often the default, and the generations that some groups have or had."""
    name = blake2b(cluster_id.encode(), digest_size=8).hexdigest()
    return "/".join([name, *(".".join(f"{each:x}" for each in group) for group in generations)])


def is_same_cluster(expected: str, found: str) -> bool:
    """A host may lack either group, so identities differ only if they have a group to compare."""
    if expected in (found, ANY_CLUSTER):
        return True
    ours, theirs = expected.split("/"), found.split("/")
    shared = [
        {*a.split(".")} & {*b.split(".")} for a, b in zip(ours[1:], theirs[1:], strict=False) if a and b
    ]
    return ours[0] == theirs[0] and (not shared or any(shared))


class Failover:
    """What a client knows of its hosts. `hosts` has the best first, and is replaced rather than changed."""

    def __init__(self, hosts: Iterable[str], attempt_s: float) -> None:
        self.hosts = tuple(dict.fromkeys(hosts))
        self.cluster = ANY_CLUSTER
        self._attempt_s = attempt_s
        self._silent_since: dict[str, float] = {}

    def answered(self, host: str, cluster: str | None) -> bool:
        """Return False if the host belongs to another cluster. Hosts of earlier releases name none."""
        self._silent_since.pop(host, None)
        if cluster is not None:
            if not is_same_cluster(self.cluster, cluster):
                return False
            self.cluster = cluster
        return True

    def failed(self, host: str) -> None:
        self._silent_since.pop(host, None)
        self.hosts = tuple(sorted(self.hosts, key=host.__eq__))

    def abandoned(self, host: str, asked_at: float, now: float) -> None:
        """A caller has stopped waiting, and the reply will never be read."""
        if now - self._silent_since.setdefault(host, asked_at) >= self._attempt_s:
            self.failed(host)

    def pause_s(self, failures: int) -> float:
        """How long a call waits after so many failures: not at all until it has tried every host."""
        rounds, rest = divmod(failures, len(self.hosts))
        return 0 if rest else min(PAUSE_S_MIN * (1 << min(rounds - 1, 10)), PAUSE_S_MAX)
