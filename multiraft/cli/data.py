"""`multiraft get`, `put`, `delete` and `scan`."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from itertools import islice
from typing import Any, Final

import click

from multiraft import sync
from multiraft.cli.admin import Api, HostRefused, Seconds, asks_host, timeout_option
from multiraft.cli.items import BATCH_KEYS, json_key, print_item, read_items
from multiraft.cli.output import print_result, progress
from multiraft.counts import count
from multiraft.ranges import AccessDenied, check_key, display, keys
from multiraft.ranges.model.limits import BYTES_MAX, FIELDS_MAX
from multiraft.ranges.model.spans import Span, lower
from multiraft.ranges.state.rows import after

KEY_HELP: Final = r"""A key or prefix is text with the escapes \xNN, \n, \r, \t and \\, or a tuple key such as
'("order", 7)'. Where `multiraft status` or the web UI shows a byte as %AA, type \xAA.
The host must run `multiraft serve`."""
TTL_MAX: Final = 10**12
UNITS_S: Final = {"ms": 0.001, "s": 1, "m": 60, "h": 3600, "d": 86400}


class _Duration(Seconds):
    """Seconds, or a number with a unit."""

    name = "duration, such as 90, 15m or 1h"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        if found := re.fullmatch(rf"(\d*\.?\d+) ?({'|'.join(UNITS_S)})", str(value)):
            value = float(found[1]) * UNITS_S[found[2]]
        return super().convert(value, param, ctx)


class _DataCommand(click.Command):
    """Its keys and values can look like options."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        try:
            return super().parse_args(ctx, args)
        except click.NoSuchOption as error:
            if error.option_name.startswith("--"):
                raise
            hint = "If a key or value starts with -, write the options first, then --, then the arguments"
            raise click.UsageError(f"{error.format_message().rstrip('.')}. {hint}", ctx) from None


def _parsed(word: str, name: str) -> bytes | tuple[Any, ...]:
    try:
        return display.parse(word)
    except ValueError as error:
        raise click.UsageError(f"{name}: {error}") from None


def _key(word: str, name: str = "KEY") -> bytes:
    found = _parsed(word, name)
    key = found if isinstance(found, bytes) else keys.pack(found)
    try:
        check_key(key)
    except ValueError as error:
        raise click.UsageError(f"{name}: {error}") from None
    return key


def span_of(prefix: str | None) -> Span:
    found = _parsed(prefix or "", "--prefix")
    if isinstance(found, tuple):
        return keys.pack(found), keys.span(found)[1]
    return found, after(found) if found.rstrip(b"\xff") else None


@contextmanager
def database(api: Api, timeout_s: float) -> Iterator[sync.Database]:
    api.probe()  # `connect` would wait for a host to start there
    try:
        with sync.connect([api.place], token=api.token, tls=api.certificates, timeout_s=timeout_s) as db:
            yield db
    except AccessDenied as error:
        raise HostRefused(f"{error}; give the token with --token-file") from None


asks_database = partial(asks_host, token="a token of the role data, or kv.http_token")
prefix_option = click.option("--prefix", metavar="PREFIX", help="All keys that start with this.")
fields_option = partial(
    click.option,
    "--fields",
    type=click.IntRange(0, FIELDS_MAX),
    metavar="COUNT",
    show_default=True,
    help="Fields or elements to show of each key.",
)


def _one_of(word: str | None, prefix: str | None) -> None:
    if (word is None) == (prefix is None):
        raise click.UsageError("give either KEY or --prefix")


@click.command("get", cls=_DataCommand, epilog=KEY_HELP)
@click.argument("word", metavar="[KEY]", required=False)
@prefix_option
@click.option("--raw", is_flag=True, help="Write only the value's bytes, unescaped.")
@fields_option(default=1000)
@timeout_option
@asks_database
def get(
    word: str | None, prefix: str | None, raw: bool, fields: int, timeout_s: float, api: Api, as_json: bool
) -> None:
    """Show a key's value, expiry and fields. The exit status is 1 if it does not exist.

    \b
      multiraft get greeting --host 10.0.0.1:8001
      multiraft get '("order", 7)' --json --host 10.0.0.1:8001
    """
    _one_of(word, prefix)
    if raw and (as_json or word is None):
        raise click.UsageError("--raw cannot be combined with --json or --prefix")
    key, span = None if word is None else _key(word), span_of(prefix)
    with database(api, timeout_s) as db:
        if key is None:
            _print_all(db, db.scan(*span), fields, as_json)
        elif (item := next(read_items(db, [key], fields), None)) is None:
            raise HostRefused(f"key {display.key_text(key)} does not exist")
        elif not raw:
            print_item(item, as_json=as_json, with_key=False)
        elif item.type:
            raise HostRefused(f"key {display.key_text(key)} is a {item.type}, which --raw cannot show")
        else:
            sys.stdout.buffer.write(item.value)


@click.command("scan", cls=_DataCommand, epilog=KEY_HELP)
@click.argument("start", required=False)
@click.argument("end", required=False)
@prefix_option
@click.option("--reverse", is_flag=True, help="Start with the last key.")
@click.option("--limit", type=click.IntRange(0), metavar="COUNT", help="Stop after so many keys.")
@fields_option(default=20)
@timeout_option
@asks_database
def scan(
    start: str | None,
    end: str | None,
    prefix: str | None,
    reverse: bool,
    limit: int | None,
    fields: int,
    timeout_s: float,
    api: Api,
    as_json: bool,
) -> None:
    """List keys in order, from START up to but not including END. --json prints one object per line.

    \b
      multiraft scan --prefix user/ --host 10.0.0.1:8001
      multiraft scan --prefix '("order",)' --reverse --limit 20 --host 10.0.0.1:8001
    """
    first, last = span_of(prefix)
    first, last = (
        max(first, _key(start, "START") if start else b""),
        lower(last, _key(end, "END") if end else None),
    )
    with database(api, timeout_s) as db:
        _print_all(db, db.scan(first, last, reverse=reverse, limit=limit), fields, as_json)


def _print_all(db: sync.Database, pairs: Iterator[tuple[bytes, bytes]], fields: int, as_json: bool) -> None:
    while some := [key for key, _ in islice(pairs, BATCH_KEYS)]:
        for item in read_items(db, some, fields):
            print_item(item, as_json=as_json, with_key=True)


@click.command("put", cls=_DataCommand, epilog=KEY_HELP)
@click.argument("word", metavar="KEY")
@click.argument("value")
@click.option(
    "--ttl",
    type=_Duration(0, TTL_MAX, min_open=True),
    metavar="DURATION",
    help="Time to live: seconds, or a number with ms, s, m, h or d.",
)
@timeout_option
@asks_database
def put(word: str, value: str, ttl: float | None, timeout_s: float, api: Api, as_json: bool) -> None:
    """Replace a key, with its expiry and fields, by VALUE. It is stored as given; - reads standard input.

    \b
      multiraft put greeting hello --ttl 1h --host 10.0.0.1:8001
      multiraft put --host 10.0.0.1:8001 -- balance -5
    """
    key, data = _key(word), sys.stdin.buffer.read(BYTES_MAX + 1) if value == "-" else os.fsencode(value)
    if len(data) > BYTES_MAX:
        raise click.UsageError(f"VALUE: it can have at most {BYTES_MAX >> 20} MiB")
    with database(api, timeout_s) as db:
        db.put(key, data, ttl=ttl)
    print_result(
        as_json,
        json_key(key) | {"bytes": len(data)},
        f"stored {count(len(data), 'byte')} at {display.key_text(key)}",
    )


@click.command("delete", cls=_DataCommand, epilog=KEY_HELP)
@click.argument("word", metavar="[KEY]", required=False)
@prefix_option
@timeout_option
@asks_database
def delete(word: str | None, prefix: str | None, timeout_s: float, api: Api, as_json: bool) -> None:
    """Delete a key, or all keys with a prefix. The latter is not atomic.

    \b
      multiraft delete greeting --host 10.0.0.1:8001
      multiraft delete --prefix session/ --host 10.0.0.1:8001
    """
    _one_of(word, prefix)
    start, end = span_of(prefix) if word is None else (_key(word), _key(word) + b"\0")
    if not start:
        raise click.UsageError("--prefix is empty, which would delete every key")
    with database(api, timeout_s) as db, progress(not as_json) as shown:
        shown.say("deleting")
        deleted = db.delete_range(start, end)
    print_result(as_json, {"deleted": deleted}, f"deleted {count(deleted, 'key')}")
