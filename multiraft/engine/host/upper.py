"""What the layers above a host contribute to it: the HTTP server, the cluster and the database.

A host opens before them and imports none of them. Each attaches itself here when it starts.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Container, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Generic, Protocol, TypeVar

import attrs

from multiraft.label import Label
from multiraft.status import StoppedReplica
from multiraft.types import GroupId, KeyRange

if TYPE_CHECKING:
    from multiraft.engine.host.access import EngineAccess
    from multiraft.transport.strangers import Strangers
    from multiraft.transport.tls import CertificateWatch

T = TypeVar("T")
WhyClosed = Callable[[], str | None]
KeysTaken = Callable[[GroupId], Awaitable[Mapping[GroupId, KeyRange]]]
Replaced = Callable[[GroupId], int | None]
Vacant = Callable[[GroupId], Awaitable[Sequence[KeyRange]]]
ListedKeys = Callable[[GroupId], KeyRange | None]
OtherKeys = Callable[[Container[GroupId]], Mapping[GroupId, Sequence[KeyRange]]]
StoppedElsewhere = Callable[[], Sequence[StoppedReplica]]
MissingFunctions = Callable[[], Mapping[str, tuple[str, ...]]]
IsExcused = Callable[[GroupId], bool]
IsBarred = Callable[["Callee", str], bool]
Rebuilds = Callable[[], Mapping[GroupId, Sequence[str]]]


class Callee(Protocol):
    """The other end of a link; see `Peer`."""

    address: str
    host_id: int
    misfit: bool


@attrs.define
class UpperLayers:
    """The defaults describe a host without such layers. `Host` documents the fields that it shows."""

    engine: EngineAccess = attrs.field(init=False, repr=False, eq=False)
    """Set by the host. What these layers may use beside its public methods."""
    http_address: str | None = None
    http_certificates: CertificateWatch | None = None
    config_warnings: tuple[str, ...] = ()
    http_strangers: Strangers | None = None
    """Clients that an `insecure` host has let in without credentials."""
    insecure_warning: Callable[[], str | None] = lambda: None
    """Set by the host."""
    why_closed: WhyClosed | None = None
    is_barred: IsBarred = lambda _link, _name: False
    """Whether the call of this name must not go to the host that answers on a link."""
    dismissed: str | None = None
    keys_taken: KeysTaken | None = None
    replaced: Replaced | None = None
    vacant: Vacant | None = None
    """Keys that a restored group must not have."""
    dropped_keys: Vacant | None = None
    """Keys that a forced group must not have."""
    listed_keys: ListedKeys = lambda _group: None
    """A range's keys by the routing table."""
    other_keys: OtherKeys = lambda _groups: {}
    """That table's keys by group, without these groups and those merged into them. Group 0: vacant keys."""
    list_again: Callable[[GroupId], Awaitable[None]] | None = None
    """Called before a group with a damaged log is forced: the routing table may have lost it."""
    why_not_bootstrap: Callable[[], Awaitable[str | None]] | None = None
    """Asked by `found_groups` once all peers have agreed."""
    label: Label = attrs.Factory(Label)
    database_statistics: Callable[[], Mapping[str, Any]] = dict
    """Further fields of `HostStatistics`."""
    stopped_elsewhere: StoppedElsewhere = tuple
    damaged_at: Callable[[GroupId], Sequence[str]] = lambda _group: ()
    """Other hosts whose replica of the group was stopped by a repair of their log."""
    missing_functions: MissingFunctions = dict
    is_excused: IsExcused = frozenset[GroupId]().__contains__
    """Whether readiness does not wait for the local replica."""
    rebuilds: Rebuilds = dict
    """Groups whose replica here has failed and is not back yet, with the addresses of their voters."""
    send_alarm: Callable[[str], None] = lambda _text: None
    """Set by the host. Tells the hosts that share its groups something while its event loop is blocked."""
    on_alarm: Callable[[str], None] = lambda _text: None
    """Gets what another host has passed to its `send_alarm`."""

    def attach_http(
        self,
        address: str,
        certificates: CertificateWatch | None,
        warnings: tuple[str, ...],
        why_closed: WhyClosed,
        strangers: Strangers | None = None,
    ) -> None:
        self.http_address, self.http_certificates, self.http_strangers = address, certificates, strangers
        self.config_warnings, self.why_closed = warnings, why_closed

    def attach_label(self, label: Label) -> None:
        self.label = label

    def attach_bootstrap(self, why_not: Callable[[], Awaitable[str | None]] | None) -> None:
        self.why_not_bootstrap = why_not

    def attach_node(self, why_closed: WhyClosed, is_barred: IsBarred) -> None:
        self.why_closed, self.is_barred = why_closed, is_barred

    def attach_router(
        self, keys_taken: KeysTaken, replaced: Replaced, vacant: Vacant, dropped: Vacant
    ) -> None:
        self.keys_taken, self.replaced, self.vacant, self.dropped_keys = keys_taken, replaced, vacant, dropped

    def attach_table(self, listed: ListedKeys, others: OtherKeys) -> None:
        self.listed_keys, self.other_keys = listed, others

    def attach_provisioning(self, list_again: Callable[[GroupId], Awaitable[None]]) -> None:
        self.list_again = list_again

    def attach_cluster(
        self, stopped: StoppedElsewhere, missing: MissingFunctions, is_excused: IsExcused, rebuilds: Rebuilds
    ) -> None:
        self.stopped_elsewhere, self.missing_functions = stopped, missing
        self.is_excused, self.rebuilds = is_excused, rebuilds

    def attach_bulletin(self, damaged_at: Callable[[GroupId], Sequence[str]]) -> None:
        self.damaged_at = damaged_at

    def attach_database(self, statistics: Callable[[], Mapping[str, Any]]) -> None:
        self.database_statistics = statistics

    def dismiss(self, reason: str) -> None:
        self.dismissed = reason

    def serves_nothing(self) -> str | None:
        """As in `HostHealth`."""
        return self.dismissed if self.dismissed or self.why_closed is None else self.why_closed()


class UpperField(Generic[T]):
    """An attribute of `Host` that reads and writes the field of the same name in `Host.upper`."""

    def __set_name__(self, owner: type, name: str) -> None:
        self._name = name

    def __get__(self, host: Any, owner: type) -> T:
        return self if host is None else getattr(host.upper, self._name)  # type: ignore[return-value]

    def __set__(self, host: Any, value: T) -> None:
        setattr(host.upper, self._name, value)

    def __delete__(self, host: Any) -> None:
        delattr(host.upper, self._name)  # `mock.patch.object` does this before it restores the value
