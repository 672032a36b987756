"""Which host a client asks next. The policy of both `connect` and `Client`; it does no I/O.

1. All calls go to one host until it fails. It then goes to the end of the list, for later calls too.
2. A host that answers nothing for `attempt_s` has failed, even if no single caller waited that long.
3. A client stays with the cluster that answered first.
4. Once a name is looked up, each of its addresses is a host of its own: `NAME:PORT (ADDRESS:PORT)`.
   The name is looked up again only after trouble with one of them.
5. *Spares* are hosts that the client has learnt of. They count as hosts only while all listed ones are lost.
"""

from __future__ import annotations

import math
import socket
from collections.abc import Iterable, Sequence
from hashlib import blake2b
from typing import Any, Final

from multiraft.backoff import pause_after

CLUSTER_HEADER: Final = "Multiraft-Cluster"
"""In a request, the identity that the client expects. In the response, the host's."""
ANY_CLUSTER: Final = "*"
MISDIRECTED: Final = 421
"""The HTTP status with which a host refuses a request for another cluster."""
PAUSE_S_MIN: Final = 0.02
PAUSE_S_MAX: Final = 0.5
NEXT_ADDRESS_S: Final = 1.0
"""How long a lookup may take if addresses are known, and the first connection to one of several."""
SPARES_MAX: Final = 8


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


def name_of(host: str) -> str:
    """The host as the application gave it, for the `Host` header and for TLS."""
    return host.partition(" ")[0]


def address_of(host: str) -> str:
    """Where to connect. It is a name until that has been looked up."""
    return host.rpartition(" ")[2].strip("()")


def split(address: str) -> tuple[str, int]:
    """The name or IP address, and the port. It may have a scheme."""
    name, _, port = address.rpartition(":")
    return name.rpartition("/")[2].strip("[]"), int(port)


def is_numeric(address: str) -> bool:
    name = split(address)[0]
    try:
        socket.inet_pton(socket.AF_INET6 if ":" in name else socket.AF_INET, name)
    except OSError:
        return False
    return True


def _spelled(ip: str, port: int, _flow: int = 0, scope: int = 0) -> str:
    return f"[{ip}%{scope}]:{port}" if scope else f"[{ip}]:{port}" if ":" in ip else f"{ip}:{port}"


class Failover:
    """What a client knows of its hosts. `hosts` has the best first, and is replaced rather than changed."""

    def __init__(self, hosts: Iterable[str], attempt_s: float) -> None:
        self.hosts = tuple(dict.fromkeys(hosts))
        self.cluster = ANY_CLUSTER
        self._attempt_s = attempt_s
        self._silent_since: dict[str, float] = {}
        self._listed, self._lost = frozenset(self.hosts), frozenset[str]()
        self._spares: tuple[str, ...] = ()
        """The latest first."""
        self.uses_spares = False
        self._doubted: dict[str, bool] = {}
        self._is_working: dict[str, bool] = {}
        """For each host that has ever answered, whether it has done so since its last failure."""
        self._unproven = frozenset[str]()
        """Addresses that have neither answered nor failed yet, of names that have several."""

    def is_unresolved(self, host: str) -> bool:
        return host == name_of(host) and not is_numeric(host)

    def is_listed(self, host: str) -> bool:
        return name_of(host) in self._listed

    def learn(self, address: str, *, is_usable: bool = True) -> None:
        """Note that a host of the cluster has answered at this address, or that it is not to be used."""
        if address not in self._listed:
            others = [each for each in self._spares if each != address]
            self._spares = tuple([address] * is_usable + others)[:SPARES_MAX]
            self._arrange()

    def lost(self, host: str, *, is_lost: bool = True) -> None:
        """Note that a host cannot be reached, is silent or reports trouble; or that it is ready again."""
        if self.is_listed(host) and (is_lost or self.uses_spares or host in self._lost):
            self._lost = (self._lost | {host} if is_lost else self._lost - {host}).intersection(self.hosts)
            if self.uses_spares and not is_lost:
                self.hosts = tuple(sorted(self.hosts, key=host.__ne__))
            self._arrange()

    def _arrange(self) -> None:
        before = self.hosts
        spares = self._spares if {*filter(self.is_listed, before)} <= self._lost else ()
        kept = [each for each in before if self.is_listed(each) or name_of(each) in spares]
        new = [each for each in spares if each not in map(name_of, kept)]
        self.hosts = (*kept, *new) if self.uses_spares else (*new, *kept)
        self.uses_spares = bool(spares)
        for gone in {*before}.difference(kept):
            self._is_working.pop(gone, None)

    def has_answered(self, host: str) -> bool:
        return host in self._is_working

    def doubt(self, host: str) -> None:
        """Have the host's name looked up again, without changing the order of hosts."""
        if (name := name_of(host)) != host:
            self._doubted[name] = True

    def take_lookup(self, host: str) -> bool:
        """Whether the caller is to look up the host's name before it connects, and to call `resolved`."""
        return self._doubted.pop(name_of(host), False) or self.is_unresolved(host)

    def resolved(self, host: str, found: Sequence[tuple[Any, ...]]) -> str:
        """Take the result of `getaddrinfo`, and return the host to use instead of this one.

        A first host that works stays, because a resolver may return only some addresses. Otherwise a new
        address goes before the name's others, which keep their order. An empty result changes nothing.
        """
        name, before = name_of(host), self.hosts
        current = dict.fromkeys(f"{name} ({_spelled(*each[4])})" for each in found)
        if not current or name not in map(name_of, before):  # a spare may have left meanwhile
            return host
        new = [each for each in current if each not in before]
        kept = before[:1] if self._is_working.get(before[0]) else ()
        at = max([*map(name_of, before)].index(name), len(kept))
        rest = [each for each in before[at:] if each in current or name_of(each) != name]
        hosts = self.hosts = (*before[:at], *new, *rest)
        self._unproven = self._unproven.union(new if len(current) > 1 else ()).intersection(hosts)
        for gone in {*before}.difference(hosts):
            self._silent_since.pop(gone, None)
            self._is_working.pop(gone, None)
        if host in kept or (host in current and not new):
            return host
        return new[0] if new else next(each for each in hosts if each in current)

    def connect_s(self, host: str) -> float:
        """How long the host has to accept a connection, apart from the request's own timeout."""
        return NEXT_ADDRESS_S if host in self._unproven else math.inf

    def answered(self, host: str, cluster: str | None) -> bool:
        """Return False if the host belongs to another cluster. A proxy may have dropped its name."""
        self._silent_since.pop(host, None)
        if cluster is not None:
            if not is_same_cluster(self.cluster, cluster):
                return False
            self.cluster = cluster
        self._is_working[host] = True
        self._unproven -= {host}
        return True

    def failed(self, host: str) -> None:
        self._silent_since.pop(host, None)
        self.hosts = tuple(sorted(self.hosts, key=host.__eq__))
        self._unproven -= {host}
        if self.has_answered(host):
            self._is_working[host] = False
        self.doubt(host)

    def abandoned(self, host: str, asked_at: float, now: float) -> None:
        """A caller has stopped waiting, and the reply will never be read."""
        if now - self._silent_since.setdefault(host, asked_at) >= self._attempt_s:
            self.failed(host)

    def pause_s(self, failures: int) -> float:
        """How long a call waits after so many failures: not at all until it has tried every host."""
        rounds, rest = divmod(failures, len(self.hosts))
        return 0 if rest else pause_after(rounds, PAUSE_S_MIN, PAUSE_S_MAX)
