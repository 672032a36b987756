"""What a host of the store is told: the host's own configuration, and with whom it begins.

In TOML the host's fields stand at the top and these in a table of their own:

    data_dir = "data/a"
    listen = "10.0.0.1:7001"
    http = "10.0.0.1:8001"
    secret_file = "secret"

    [kv]
    peers = ["10.0.0.1:7001", "10.0.0.2:7001", "10.0.0.3:7001"]
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from difflib import get_close_matches
from typing import Any, Final, Literal

import attrs

from multiraft.cluster import Site
from multiraft.config import (
    HostConfig,
    TlsConfig,
    check_apart,
    check_token_format,
    config_from,
    dialable,
    is_confidential,
    no_such_field,
    normalize_address,
    overridden,
    placed,
    read_token,
    read_toml,
    setting_of,
)
from multiraft.errors import ConfigError
from multiraft.kv.ranges import Ranges, decode_key
from multiraft.label import application_names
from multiraft.runtime.text_files import read_text
from multiraft.types import Member
from multiraft.units import setting_value

DEFAULT_GROUPS = 1
"""Of a new store: they divide by themselves."""
EARLIER_GROUPS: Final = 16
"""The default of the versions that cut ranges by a sample."""
HOSTS_MAX: Final = 64
LIKENESS: Final = 0.9
"""From which on a variable is taken for a misspelled one: MULTIRAFT_PEERS is, for MULTIRAFT_KV_PEERS."""


def members_of(peers: Iterable[str]) -> list[Member]:
    """The members of every group: ids 1 to N in the order of the sorted addresses.

    So every host makes the same list out of the same addresses, in whatever order it got them.
    """
    return [
        Member(place, address)
        for place, address in enumerate(sorted({dialable(peer, "peers") for peer in peers}), 1)
    ]


def _one(kind: type, what: str) -> Callable[[Any, attrs.Attribute[Any], Any], None]:
    def check(_: Any, attribute: attrs.Attribute[Any], value: Any) -> None:
        if value is not None and type(value) is not kind:
            shown = "the value" if is_confidential(attribute.name) else repr(value)
            raise ConfigError(f"kv.{attribute.name}", f"{shown} is {what}")

    return check


def _strings(_: Any, attribute: attrs.Attribute[Any], value: Any) -> None:
    if value is not None and not (isinstance(value, list) and all(isinstance(each, str) for each in value)):
        raise ConfigError(f"kv.{attribute.name}", "must be a list of strings")


def _stripped(value: Any) -> Any:
    """As the options take the addresses between their commas."""
    if not isinstance(value, list):
        return value
    return [each.strip() if isinstance(each, str) else each for each in value]


def _peers(_: Any, __: attrs.Attribute[Any], value: Any) -> None:
    for each in value or ():
        dialable(each, "kv.peers")


def _http_token(_: Any, __: attrs.Attribute[Any], value: Any) -> None:
    check_token_format(value, "kv.http_token")


def _host_names(names: Iterable[str]) -> tuple[str, ...]:
    if isinstance(names, str):
        raise ConfigError("kv.http_allowed_hosts", "must be a list of strings")
    listed = tuple(names)
    for name in listed:
        if not re.fullmatch(r"\*|(\*\.)?[\w.-]+(:\d+)?", name, re.ASCII):
            raise ConfigError("kv.http_allowed_hosts", f"{name!r} is not a host name, *.domain or *")
    return listed


@attrs.frozen(kw_only=True)
class HttpAccess:
    """Who may use `/kv`: the settings `kv.http_token` and `kv.http_allowed_hosts`."""

    token: str | None = attrs.field(default=None, validator=_http_token, repr=False)
    allowed_hosts: tuple[str, ...] = attrs.field(default=(), converter=_host_names)


def _joined(_: Any, attribute: attrs.Attribute[Any], value: Any) -> None:
    if type(value) is not bool:
        if not isinstance(value, list) or not value or not all(isinstance(each, str) for each in value):
            raise ConfigError(f"kv.{attribute.name}", f"{value!r} is neither true, nor false, nor addresses")
        for each in value:
            dialable(each, "kv.join")


def _hosts(_: Any, __: attrs.Attribute[Any], value: Any) -> None:
    if value not in (None, "auto") and not (type(value) is int and 1 <= value <= HOSTS_MAX):
        raise ConfigError("kv.hosts", f'{value!r} is neither "auto" nor a number from 1 to {HOSTS_MAX}')


def _cache_size(value: Any) -> int | None:
    size = setting_value("kv.rocksdb_cache_bytes", value)
    if size is not None and (type(size) is not int or not 0 < size < 1 << 63):
        raise ConfigError("kv.rocksdb_cache_bytes", f"{value!r} is not a size above 0")
    return size


@attrs.frozen(kw_only=True)
class KvTable:
    """The table `[kv]`, as it stands in the file."""

    groups: int = attrs.field(default=DEFAULT_GROUPS, validator=_one(int, "not an integer"))
    """Initial number of ranges in a new store, the same on every host. They divide the byte space evenly,
    which can speed up a bulk load, and then split and merge automatically. Default: 1.
    """
    sample: str | None = attrs.field(default=None, validator=_one(str, "not a path"))
    """File of sample keys that set the initial boundaries. Needed only for the first start of a store that an
    earlier version created with it. Default: none.
    """
    boundaries: list[str] | None = attrs.field(default=None, validator=_strings)
    """Initial boundaries, percent-encoded. Like `sample`, needed only for such an older store. Default: none.
    """
    peers: list[str] | None = attrs.field(default=None, converter=_stripped, validator=[_strings, _peers])
    """Advertised addresses of the initial hosts, including this one; the same list on each. Default: this
    host alone.
    """
    join: bool | list[str] = attrs.field(default=False, converter=_stripped, validator=_joined)
    """Listen addresses of any hosts in the cluster to join, or true to start empty and join groups manually.
    Default: off.
    """
    hosts: int | Literal["auto"] | None = attrs.field(default=None, validator=_hosts)
    """Host processes on this machine; "auto" starts one per core, within the CPU quota. Default: one."""
    zone: str | None = attrs.field(default=None, validator=_one(str, "not a name"))
    """Failure domain, such as a data centre or rack. Replicas are spread across zones. Default: one zone."""
    machine: str | None = attrs.field(default=None, validator=_one(str, "not a name"))
    """Machine name, shared by all hosts on one machine. Default: detected."""
    capacity: float = 1.0
    """Relative share of replicas: a host with 2 gets twice as many. Default: 1."""
    functions: list[str] | None = attrs.field(default=None, validator=_strings)
    """Python modules whose functions clients of `connect` can call; the same on every host. Default: none."""
    rocksdb_cache_bytes: int | None = attrs.field(default=None, converter=_cache_size)
    """Each host's cache of stored rows. Reads are quickest if it holds those in use. Default: 64 MiB."""
    machines: str | None = attrs.field(default=None, validator=_one(str, "not MODULE:NAME"))
    """`MODULE:NAME` of a state machine factory, which is served to `connect_cluster` in place of the store.
    If `groups` is 0, a new cluster has no ranges until `create_range`. Default: none."""
    application: str | list[str] | None = None
    """With `machines`: the application's name, or a list of it and former names. The data directories,
    clusters and backups of other applications are refused. Default: it is known by its factory."""
    library_version: str | None = attrs.field(default=None, validator=_one(str, "not a string"))
    """With `machines`: changes the cluster's version of their library, such as SQLite, to this one. Stop all
    hosts first. Default: it stays, and a host with another version refuses to start."""
    http_token: str | None = attrs.field(default=None, validator=_http_token, repr=False)
    """Token that clients of `/kv` must send as `Authorization: Bearer <token>`; at least 16 characters.
    It works beside the tokens of `secret_file`, also in cleartext. Default: none."""
    http_token_file: str | None = attrs.field(default=None, validator=_one(str, "not a path"))
    """File that contains the token, instead of `http_token`. Relative to the directory of the configuration
    file. Default: none."""
    http_allowed_hosts: list[str] | None = attrs.field(default=None, validator=_strings)
    """Names that `/kv` accepts in the Host header besides IP literals and this machine's names; `*.domain`
    and `*` are wildcards. With `secret_file`, the host's certificate has them too. Default: none, and the
    header is checked only on a loopback address without credentials."""
    redis: str | None = attrs.field(default=None, validator=_one(str, "not an address"))
    """`host:port` for Redis clients. Without `secret_file`, a password or `http_tls`, only local clients are
    accepted. Default: none.
    """
    redis_advertise: str | None = attrs.field(default=None, validator=_one(str, "not an address"))
    """`host:port` that Sentinel clients are told to dial. Default: `redis`, with the name in `advertise` in
    place of a wildcard."""
    redis_password: str | None = attrs.field(
        default=None, validator=_one(str, "not a string in quotes"), repr=False
    )
    """Password that Redis clients can send with AUTH, beside the tokens of `secret_file`. Default: none."""
    redis_password_file: str | None = attrs.field(default=None, validator=_one(str, "not a path"))
    """File whose first line is the Redis password, instead of `redis_password`. Default: none."""
    redis_split_transactions: bool | None = attrs.field(default=None, validator=_one(bool, "not a boolean"))
    """MULTI without WATCH is atomic only within each range, which is cheaper. Default: false."""

    def __attrs_post_init__(self) -> None:
        if self.join and self.peers is not None:
            raise ConfigError("kv.peers", "cannot be given together with join")
        if self.application is not None and self.machines is None:
            raise ConfigError("kv.application", "needs machines (--machines); name a store with cluster_id")
        if self.machines is not None:
            for name in ("functions", "redis", "rocksdb_cache_bytes"):
                if getattr(self, name):
                    raise ConfigError(f"kv.{name}", "is for the store, and cannot be given with machines")
            if self.join is True:
                raise ConfigError("kv.join", "needs the address of a host, if machines are served")

    @property
    def site(self) -> Site:
        """Raises: ConfigError."""
        try:
            return Site(self.zone or "", self.machine, self.capacity)
        except ConfigError as error:
            raise ConfigError(f"kv.{error.field}", error.reason) from None

    def http_access(self, folder: str) -> HttpAccess:
        """Blocks on the disk. Raises: ConfigError."""
        token = self.http_token
        if self.http_token_file is not None:
            if token is not None:
                raise ConfigError("kv.http_token_file", "cannot be given together with http_token")
            token = read_token(
                placed(self.http_token_file, "kv.http_token_file", folder), "kv.http_token_file"
            )
        return HttpAccess(token=token, allowed_hosts=self.http_allowed_hosts or ())

    def redis_port(self, folder: str) -> RedisPort | None:
        """Raises: ConfigError."""
        if self.redis is None:
            for name in (
                "redis_advertise",
                "redis_password",
                "redis_password_file",
                "redis_split_transactions",
            ):
                if getattr(self, name) is not None:
                    raise ConfigError(f"kv.{name}", "needs `redis` to be set")
            return None
        if self.redis_password is not None and self.redis_password_file is not None:
            raise ConfigError("kv.redis_password_file", "cannot be given together with redis_password")
        password = self.redis_password
        if self.redis_password_file is not None:
            password = read_password(placed(self.redis_password_file, "kv.redis_password_file", folder))
        split = bool(self.redis_split_transactions)
        return RedisPort(
            address=self.redis, password=password, split_transactions=split, advertise=self.redis_advertise
        )

    def ranges(self, folder: str) -> Ranges:
        """Blocks on the disk. Raises: ConfigError."""
        if self.boundaries is not None:
            try:
                return Ranges(map(decode_key, self.boundaries))
            except (ConfigError, ValueError) as error:
                raise ConfigError("kv.boundaries", getattr(error, "reason", str(error))) from None
        if self.sample is None:
            return Ranges.even(self.groups)
        path = placed(self.sample, "kv.sample", folder)
        groups = EARLIER_GROUPS if self.groups == DEFAULT_GROUPS else self.groups
        try:
            with open(path, "rb") as file:
                return Ranges.sampled((line.rstrip(b"\r\n") for line in file), groups)
        except OSError as error:
            raise ConfigError("kv.sample", f"cannot read {path}: {error.strerror}") from None


def _redis_address(value: str) -> str:
    return normalize_address(value, "kv.redis")


def _redis_advertised(value: str | None) -> str | None:
    return None if value is None else dialable(value, "kv.redis_advertise")


def _password(_: Any, __: attrs.Attribute[Any], value: str | None) -> None:
    if value == "":
        raise ConfigError("kv.redis_password", "is empty")


@attrs.frozen(kw_only=True)
class RedisPort:
    """Where Redis' clients are served, what they have to say, and what their transactions may have."""

    address: str = attrs.field(converter=_redis_address)
    password: str | None = attrs.field(default=None, validator=_password, repr=False)
    split_transactions: bool = False
    advertise: str | None = attrs.field(default=None, converter=_redis_advertised)


def read_password(path: str) -> str:
    """The first line of the file, without the white space around it. Blocks. Raises: ConfigError."""
    password = read_text(path, "kv.redis_password_file")[:4096].partition("\n")[0].strip()
    if not password:
        raise ConfigError("kv.redis_password_file", f"the first line of {path} is empty")
    return password


@attrs.frozen(kw_only=True)
class ServeConfig:
    """A host of the store: what `KvTable` says, understood, and the host itself, whose `http` must be set."""

    host: HostConfig
    peers: tuple[str, ...] = ()
    ranges: Ranges = attrs.field(factory=lambda: Ranges.even(DEFAULT_GROUPS))
    join: bool | list[str] = False
    redis: RedisPort | None = None
    site: Site = attrs.field(factory=Site)
    access: HttpAccess = attrs.field(factory=HttpAccess)
    functions: tuple[str, ...] = ()
    hosts: int | Literal["auto"] | None = None
    machines: str | None = None
    explicit_ranges: bool = False
    application: tuple[str, ...] = ()
    library_version: str | None = None
    rocksdb_cache_bytes: int | None = None

    def __attrs_post_init__(self) -> None:
        if self.redis is not None:
            check_apart("kv.redis", self.redis.address, "listen", self.host.listen)
            if self.host.http is not None:
                check_apart("kv.redis", self.redis.address, "http", self.host.http)


def load_serve_config(path: str | os.PathLike[str], environ: Mapping[str, str] | None = None) -> ServeConfig:
    """Read a `ServeConfig` from a TOML file; see the head of this file.

    Args:
        path: The file.
        environ: Variables that stand above it (`overridden`). Default: none.

    Raises:
        ConfigError: The file cannot be read, is not TOML, or a field is unknown or wrong.
    """
    values, kv = read_tables(path, environ)
    host = config_from(values)
    return serve_config(host, with_own_peer(kv, host, environ or {}), os.path.dirname(os.path.abspath(path)))


def with_own_peer(kv: KvTable, host: HostConfig, environ: Mapping[str, str]) -> KvTable:
    """A variable with commas may list only the other hosts, as `--peers` may."""
    text, own = environ.get("MULTIRAFT_KV_PEERS"), normalize_address(host.advertise or host.listen)
    if text is None or isinstance(setting_of(text), list) or own in map(normalize_address, kv.peers or [own]):
        return kv
    return attrs.evolve(kv, peers=[own, *(kv.peers or ())])


def serve_config(host: HostConfig, kv: KvTable, folder: str) -> ServeConfig:
    """`folder`: where relative paths in `kv` begin. Raises: ConfigError."""
    explicit = kv.machines is not None and kv.groups == 0
    return ServeConfig(
        host=host,
        peers=tuple(kv.peers or ()),
        ranges=Ranges() if explicit else kv.ranges(folder),
        join=kv.join,
        redis=kv.redis_port(folder),
        site=kv.site,
        access=kv.http_access(folder),
        functions=tuple(kv.functions or ()),
        hosts=kv.hosts,
        machines=kv.machines,
        explicit_ranges=explicit,
        application=application_names(kv.application),
        library_version=kv.library_version,
        rocksdb_cache_bytes=kv.rocksdb_cache_bytes,
    )


def read_tables(
    path: str | os.PathLike[str] | None, environ: Mapping[str, str] | None = None
) -> tuple[dict[str, Any], KvTable]:
    """The host's own fields, as they stand in the file, and `[kv]`. Arguments and errors as for
    `load_serve_config`; without a file the variables say all."""
    values = overridden({} if path is None else read_toml(path), environ or {}, {"kv": KvTable})
    table = values.pop("kv", {})
    if not isinstance(table, dict):
        raise ConfigError("kv", "must be a table")
    known = {field.name for field in attrs.fields(KvTable)}
    for name in table:
        if name not in known:
            raise no_such_field(name, known, "kv.")
    for name in known.intersection(values):
        raise ConfigError(name, "belongs in the table [kv]")
    return values, KvTable(**table)


def misspelled(environ: Mapping[str, str]) -> Iterator[str]:
    """A sentence for each variable that is no field's, but looks like one.

    Others are left alone: orchestrators make them for services of that name.
    """
    tables = (("", HostConfig), ("TLS_", TlsConfig), ("HTTP_TLS_", TlsConfig), ("KV_", KvTable))
    known = [f"MULTIRAFT_{table}{each.name.upper()}" for table, kind in tables for each in attrs.fields(kind)]
    for name in environ:
        if name.startswith("MULTIRAFT_") and name not in known:
            for near in get_close_matches(name, known, 1, LIKENESS):
                yield f"{name} names no field, and changes nothing; did you mean {near}?"
