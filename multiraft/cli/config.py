"""`multiraft config …`: all settings of a host, checks of a file, and what a host makes of it."""

from __future__ import annotations

import ast
import enum
import errno
import inspect
import json
import os
import socket
import textwrap
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Final

import attrs
import click

from multiraft.admin.guard import OPEN_ADDRESS
from multiraft.cli.admin import json_option
from multiraft.cli.exits import CommandGroup
from multiraft.cli.output import print_facts, print_json
from multiraft.config import HostConfig, TlsConfig, masked, normalize_address, read_token
from multiraft.errors import ConfigError
from multiraft.exposure import is_local, require_closed_ports
from multiraft.kv.config import KvTable, ServeConfig, load_serve_config, misspelled, read_tables
from multiraft.kv.http.access import access_warnings
from multiraft.secret import read_secrets
from multiraft.transport.tls import CertificateWatch, load_tls, own_fault

WIDTH: Final = 100
EXAMPLES: Final = {
    "data_dir": "/var/lib/multiraft",
    "listen": "10.0.0.1:7001",
    "http": "127.0.0.1:8001",
    "secret_file": "secret",
}
"""Example values of fields that a host of the store needs and nobody can guess."""

file_argument = click.argument("path", metavar="FILE", type=click.Path(dir_okay=False))


@click.group("config", cls=CommandGroup)
def command() -> None:
    """Create and check configuration files for `multiraft serve --config`.

    \b
      multiraft config default > host.toml
      multiraft config check host.toml
      MULTIRAFT_LISTEN=10.0.0.2:7001 multiraft config show host.toml
    """


@command.command("default", short_help="Print a configuration file with every field documented.")
def default() -> None:
    """Print a configuration file that documents every field and its default.

    \b
      multiraft config default > host.toml
    """
    print("\n".join(_lines()))


@command.command("check")
@file_argument
def check(path: str) -> None:
    """Validate FILE. The exit status is 2 if a host would refuse it.

    Addresses and certificates that are missing on this machine only produce notes, because the file may be
    meant for another machine.

    \b
      multiraft config check host.toml
    """
    found = load_serve_config(path, os.environ)
    if found.host.http is None:
        raise ConfigError("http", "is required: the host is served there")
    require_closed_ports(found.host, found.access.token)
    notes = [*misspelled(os.environ), *_notes(found)]
    warnings = [*_warnings(found)]
    print(f"{path} {'has no mistake in it' if notes or warnings else 'is fine'}")
    for note in notes:
        print(f"note: {note}")
    for warning in warnings:
        print(f"warning: {warning}")


def _warnings(found: ServeConfig) -> Iterator[str]:
    host = found.host
    if host.insecure:
        yield "`insecure` lets in whoever reaches this host; remove it once everybody has credentials"
    yield from access_warnings(host, found.access, found.redis)
    has_guard = host.secret_file or host.admin_token or host.admin_token_file or host.http_tls
    if host.http and not (has_guard or is_local(host.http)):
        yield f"{OPEN_ADDRESS}, so this host would refuse `multiraft status`, `backup` and the web UI"
    for field, files in (("tls", found.host.tls), ("http_tls", found.host.http_tls)):
        if files is not None:
            with suppress(ConfigError):  # reported as a note
                yield from CertificateWatch(load_tls(files, field)).warnings()


def _notes(found: ServeConfig) -> Iterator[str]:
    """Why a host would not start on this machine, or not be heard."""
    redis = None if found.redis is None else found.redis.address
    for field, address in (
        ("listen", found.host.listen),
        ("http", found.host.http),
        ("kv.redis", redis),
    ):
        if address is not None and not _has_address(address):
            name = address.rpartition(":")[0]
            yield f"{field}: this machine has no address {name}, so a host would not start here"
    own = normalize_address(found.host.advertise or found.host.listen)
    if found.peers and not own.endswith(":0") and own not in map(normalize_address, found.peers):
        yield f"kv.peers does not include this host, {own}, so a new host would not start"
    for trouble in _lacking(found.host):
        yield f"{trouble}, so a host would not start here"
    troubles: Iterable[str] = ()
    if found.machines is not None:
        from multiraft.engine.host.factory import load_factory

        troubles = _refused(load_factory, found.machines, "kv.machines")
    elif found.functions:
        from multiraft.kv.functions import load_functions

        troubles = _refused(load_functions, found.functions)
    yield from (f"{trouble}, so a host would not start here" for trouble in troubles)
    if found.host.tls is not None:
        with suppress(ConfigError):  # told above
            if fault := own_fault(load_tls(found.host.tls), own.rpartition(":")[0]):
                yield f"tls.cert: {fault}, so other hosts would refuse this one"


@command.command("show", short_help="Print the effective configuration.")
@file_argument
@json_option
def show(path: str, as_json: bool) -> None:
    """Print the effective configuration from FILE, the environment and the defaults.

    MULTIRAFT_<FIELD> variables override the file, for example MULTIRAFT_DATA_DIR or MULTIRAFT_KV_GROUPS.

    \b
      MULTIRAFT_LISTEN=10.0.0.2:7001 multiraft config show host.toml
    """
    host = load_serve_config(path, os.environ).host
    values = {field.name: _plain(getattr(host, field.name)) for field in attrs.fields(HostConfig)}
    _, table = read_tables(path, os.environ)
    values, kv = masked(values), masked(attrs.asdict(table))
    if as_json:
        print_json({**values, "kv": kv})
    else:
        print_facts(path, values | {f"kv.{name}": value for name, value in kv.items()})


def _lacking(host: HostConfig) -> Iterator[str]:
    """What is wrong with the files and the folder that are named."""
    if host.secret_file is not None:
        yield from _refused(read_secrets, host.secret_file)
    if host.admin_token_file is not None:
        yield from _refused(read_token, host.admin_token_file)
    for field, files in (("tls", host.tls), ("http_tls", host.http_tls)):
        if files is not None:
            yield from _refused(load_tls, files, field)
    folder = os.path.abspath(host.data_dir)
    while not os.path.lexists(folder):
        folder = os.path.dirname(folder)
    if not os.path.isdir(folder):
        yield f"data_dir: {folder} is not a directory"
    elif not os.access(folder, os.W_OK | os.X_OK):
        yield f"data_dir: {folder} is not writable"


def _refused(read: Callable[..., object], *arguments: object) -> Iterator[str]:
    try:
        read(*arguments)
    except ConfigError as error:
        yield str(error)


def _has_address(address: str) -> bool:
    """Whether `address`, a `host:port`, is of this machine. The port may be in use."""
    name = address.rpartition(":")[0].strip("[]")
    try:
        found = socket.getaddrinfo(name, 0, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    except (OSError, UnicodeError):
        return False
    return any(_can_bind(family, place) for family, _, _, _, place in found)


def _can_bind(family: int, place: tuple[object, ...]) -> bool:
    try:
        with socket.socket(family, socket.SOCK_STREAM) as sock:
            sock.bind(place)
    except OSError as error:
        return error.errno not in {errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT}
    return True


def field_docs(kind: type) -> Mapping[str, str]:
    """The string behind each field of an attrs class, as one paragraph."""
    (tree,) = ast.parse(textwrap.dedent(inspect.getsource(kind))).body
    assert isinstance(tree, ast.ClassDef)
    docs: dict[str, str] = {}
    for field, after in zip(tree.body, tree.body[1:], strict=False):
        if isinstance(field, ast.AnnAssign) and isinstance(field.target, ast.Name):
            match after:
                case ast.Expr(ast.Constant(str(text))):
                    docs[field.target.id] = " ".join(text.split())
    return docs


def _lines() -> Iterator[str]:
    yield "# Configuration for `multiraft serve`. Commented-out fields show their defaults."
    tables = [field.name for field in attrs.fields(HostConfig) if field.name in {"tls", "http_tls"}]
    yield from _fields(HostConfig, leave_out=tables)
    yield "\n# The key-value store.\n[kv]"
    yield from _fields(KvTable)
    docs = field_docs(HostConfig)
    for table in tables:
        yield ""
        yield from _comment(docs[table])
        yield f"# [{table}]"
        yield from (
            f'# {field.name} = "/etc/multiraft/{field.name}.pem"' for field in attrs.fields(TlsConfig)
        )


def _fields(kind: type[attrs.AttrsInstance], leave_out: list[str] | None = None) -> Iterator[str]:
    docs = field_docs(kind)
    for field in attrs.fields(kind):
        if field.name in (leave_out or ()):
            continue
        yield ""
        yield from _comment(docs[field.name])
        if kind is HostConfig and field.name in EXAMPLES:
            yield f"{field.name} = {json.dumps(EXAMPLES[field.name])}"
        elif field.default is None or field.default is attrs.NOTHING or field.default == ():
            yield f"# {field.name} ="
        else:
            yield f"# {field.name} = {json.dumps(_plain(field.default))}"


def _comment(text: str) -> list[str]:
    return textwrap.wrap(text, WIDTH, initial_indent="# ", subsequent_indent="# ")


def _plain(value: object) -> object:
    if isinstance(value, enum.Enum):
        return value.value
    if isinstance(value, TlsConfig):
        return attrs.asdict(value)
    return value
