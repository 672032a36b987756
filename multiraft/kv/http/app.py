"""The key-value store over HTTP, on the public API of a host. docs/ and README tell users more.

    PUT    /kv/<key>                      the body is the value; 204
    GET    /kv/<key>                      200 and the value, 404; ?consistency=linearizable|lease|stale
    DELETE /kv/<key>                      204, whether or not there was such a key
    GET    /kv?start=&end=&limit=         rows in key order, `next` to go on with; ?consistency= too
    POST   /kv                            many writes, each with its own outcome

The admin API (multiraft.admin) is served beside it.
Keys are percent-encoded bytes; slashes need no encoding. Answers other than values are JSON, or
CBOR where a client asks for it (`Accept: application/cbor`). What was not done says why: answers.py.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import lru_cache, partial
from typing import Any, Final, cast

import trio
from quart import Response, request
from werkzeug.exceptions import HTTPException
from werkzeug.routing import BaseConverter

from multiraft.admin import app as admin
from multiraft.admin.guard import Guard, check_origin
from multiraft.admin.live import Span
from multiraft.admin.web import HttpApp
from multiraft.cluster.admin import install as install_cluster
from multiraft.errors import MultiraftError, ProposalDropped
from multiraft.kv.commands import (
    TWO_GROUPS,
    Refused,
    Scan,
    Write,
    encode_delete,
    encode_multi,
    encode_put,
)
from multiraft.kv.far import WideStore
from multiraft.kv.http.access import OPEN, KeyGuard
from multiraft.kv.http.answers import NO_SUCH_KEY, Failure, failure_of, starting, timed_out, wrong_type
from multiraft.kv.http.bodies import JSON, BadRequest, Format, page_body, read_writes
from multiraft.kv.http.requests import (
    accepted_format,
    check_headers,
    read_arguments,
    read_count,
    read_key,
    read_range_end,
    wants_stale,
)
from multiraft.kv.keyspace import OperationError, OtherGroup
from multiraft.kv.ranges import Ranges, encode_key, last_key
from multiraft.kv.store import LocalStore
from multiraft.types import GroupId

POST_BYTES_MAX: Final = 4 << 20
"""Body of one POST."""
PAGE_BYTES_MAX: Final = 1 << 20
"""Bytes of a page. Another thread makes it, in steps that each hold Python's lock: with this size for a few
milliseconds."""
SCANS_MAX: Final = 16
"""Pages that are built at a time; further scans wait."""
INLINE_BYTES_MAX: Final = 1 << 16
"""A longer POST body is decoded in a thread, so that heartbeats continue."""
PAGE_ROWS: Final = 100
PAGE_ROWS_MAX: Final = 10_000
REQUEST_TIMEOUT_S: Final = 30.0
SLOW_BYTES_S: Final = 1 << 20
"""A large body gets a second more for each of these, and the write that it becomes two: it goes to the
leader, and from there to the others."""
WRITE_OVERHEAD_BYTES: Final = 16
"""Of a key and a value in an encoded command, at most."""

Answer = Response
Handler = Callable[..., Awaitable[Answer]]


class KeyConverter(BaseConverter):
    """Everything behind `/kv/`. The key is taken from the raw path, where %2F is not yet a slash."""

    regex = r"[\s\S]*"
    part_isolating = False


def make_app(
    keys: LocalStore,
    guard: Guard,
    *,
    key_guard: KeyGuard = OPEN,
    not_ready: Callable[[], str | None] = lambda: None,
    request_timeout_s: float = REQUEST_TIMEOUT_S,
) -> HttpApp:
    """The app that serves the store, and the admin API.

    Args:
        keys: The store, on an open host.
        guard: Who may use the admin API.
        key_guard: Who may use `/kv`. Default: any client.
        not_ready: Says why keys cannot be served yet; None: they can.
        request_timeout_s: A write without an outcome by then is answered 503, `timeout`. Large ones get
            two seconds more for each MiB. Default: 30 s.
    """
    host = keys.host
    largest = max(POST_BYTES_MAX, host.config.max_proposal_bytes)
    app = HttpApp(
        "multiraft.kv",
        body_bytes_max=largest,
        body_timeout_s=request_timeout_s + largest // SLOW_BYTES_S,
        body_hint="; what is written at once has up to max_proposal_bytes, a setting of all hosts",
    )
    app.url_map.merge_slashes = False
    app.url_map.converters["key"] = KeyConverter
    store = _Store(keys, not_ready, request_timeout_s)
    for rule, method, handler in (
        ("/kv/<key:_>", "GET", partial(store.bounded, app, store.get)),
        ("/kv/<key:_>", "PUT", store.put),
        ("/kv/<key:_>", "DELETE", store.delete),
        ("/kv", "GET", partial(store.bounded, app, store.scan)),
        ("/kv", "POST", store.write_many),
    ):
        app.add_url_rule(rule, f"{method} {rule}", _answering(handler, key_guard), methods=[method])
    if isinstance(keys, WideStore):
        install_cluster(app, keys.cluster, guard)
    admin.install(app, host, guard, lambda _: spans(keys.ranges))
    app.register_error_handler(HTTPException, cast("Any", _http_error))
    return app


@lru_cache(maxsize=1)
def spans(ranges: Ranges) -> Sequence[Span]:
    """The keys of each group, for the page. Kept, as the page asks every two seconds and they seldom
    change."""
    starts = ("", *map(encode_key, ranges.boundaries))
    return [Span(group, start) for group, start in zip(ranges.groups, starts, strict=True)]


DIVIDED: Final = Failure(503, "divided", "the keys of a part have gone to two groups", "no")
"""Never sent to clients: the writes are then sent on one by one."""


class _Store:
    def __init__(self, store: LocalStore, not_ready: Callable[[], str | None], timeout_s: float) -> None:
        self.store = store
        self.not_ready = not_ready
        self.timeout_s = timeout_s
        self._scans = trio.CapacityLimiter(SCANS_MAX)

    async def bounded(self, app: HttpApp, read: Callable[[], Awaitable[Answer]]) -> Answer:
        with self._time_limit():
            return await app.bounded(read)

    # --- one key -----------------------------------------------------------------------------

    async def get(self) -> Answer:
        key = read_key(request.scope["raw_path"])
        stale = wants_stale(read_arguments(request.query_string, "consistency"))
        self._check_ready()
        try:
            value = await self.store.ask(key, ("get", key), stale=stale)
        except OperationError:
            kind = await self.store.ask(key, ("kind", key), stale=stale)
            return _failed(wrong_type(kind))
        if value is None:
            return _failed(NO_SUCH_KEY)
        return Response(
            cast("bytes", value),
            content_type="application/octet-stream",
            headers={"Cache-Control": "no-store"},
        )

    async def put(self) -> Answer:
        key = read_key(request.scope["raw_path"])
        check_headers(request.scope["headers"])
        return await self._write(key, encode_put(key, await _body()))

    async def delete(self) -> Answer:
        key = read_key(request.scope["raw_path"])
        check_headers(request.scope["headers"])
        return await self._write(key, encode_delete(key))

    async def _write(self, key: bytes, command: bytes) -> Answer:
        self._check_ready()
        with self._time_limit(len(command)), self._trace():
            result = await self.store.propose(key, command)
        if isinstance(result, Refused):
            raise BadRequest(result.reason)
        done = Response(b"", 204)
        done.headers.clear()  # there is no body, and so nothing to say of it (RFC 9110, 8.6)
        return done

    # --- ranges ------------------------------------------------------------------------------

    async def scan(self) -> Answer:
        async with self._scans:
            return await self._page()

    async def _page(self) -> Answer:
        """Group after group, as each needs a barrier of its own, until the page is full."""
        form = accepted_format(request.headers.get("Accept"))
        arguments = read_arguments(request.query_string, "start", "end", "limit", "consistency")
        start = read_range_end(arguments, "start") or b""
        end = read_range_end(arguments, "end")
        limit = read_count(arguments, "limit", default=PAGE_ROWS, minimum=1, maximum=PAGE_ROWS_MAX)
        stale = wants_stale(arguments)
        self._check_ready()
        items: list[tuple[bytes, bytes]] = []
        room = PAGE_BYTES_MAX
        following: bytes | None = None
        at: bytes | None = start
        while at is not None and (part := next(self.store.ranges.parts(at, end), None)) is not None:
            if len(items) == limit or room <= 0:
                following = part.start
                break
            wanted = Scan(part.start, part.end, limit - len(items), room, 1 if stale else self.store.now_ms())
            try:
                page = await self.store.scan(wanted, part.group, stale=stale)
            except OtherGroup:
                # A group keeps its first key. Its last one leaves with a split, and with a merge.
                await self.store.division.wait(last_key(part.end))
                continue
            items += page.items
            room -= sum(len(key) + len(value) for key, value in page.items)
            if not page.complete:
                following = items[-1][0] + b"\0"  # the smallest key above the last one
                break
            at = part.end
        body = await self.store.in_thread(lambda: page_body(items, following, form))
        return Response(body, content_type=form.content_type)

    # --- many writes -------------------------------------------------------------------------

    async def write_many(self) -> Answer:
        # A page of any site may have a browser send this, but neither PUT nor DELETE.
        foreign = check_origin(request.headers.get("Origin"), request.headers.get("Host"))
        if foreign is not None:
            raise _Failed(Failure(foreign.status, "forbidden", foreign.reason, "no"))
        form = Format.named(request.headers.get("Content-Type"), field="Content-Type")
        body = await _body()
        decode = partial(read_writes, body, form)
        writes = decode() if len(body) <= INLINE_BYTES_MAX else await self.store.in_thread(decode)
        self._check_ready()
        outcomes: list[Failure | None] = [None] * len(writes)
        await self._write_places(range(len(writes)), writes, outcomes)
        failed = sum(outcome is not None for outcome in outcomes)
        results = [{"ok": True} if each is None else {"ok": False, **each.body()} for each in outcomes]
        return Response(
            form.dumps({"failed": failed, "results": results}),
            207 if failed else 200,
            content_type=form.content_type,
        )

    async def _write_places(
        self, places: Iterable[int], writes: Sequence[Write], outcomes: list[Failure | None]
    ) -> None:
        by_group: dict[GroupId, list[int]] = {}
        for place in places:
            by_group.setdefault(self.store.ranges.group_of(writes[place][0]), []).append(place)
        async with trio.open_nursery() as nursery:
            for group, mine in by_group.items():
                nursery.start_soon(self._write_group, group, mine, writes, outcomes)

    async def _write_group(
        self, group: GroupId, places: list[int], writes: Sequence[Write], outcomes: list[Failure | None]
    ) -> None:
        """One proposal after the other: two writes of the same key must not change places."""
        failure: Failure | None = None
        here = self.store.host.groups.get(group)  # if it is not, each part is told so
        limit = self.store.host.config.max_proposal_bytes if here is None else here.largest_proposal
        for part in _proposals(places, writes, limit):
            if failure is None:
                failure = await self._settle_part([writes[place] for place in part], group)
                if failure is DIVIDED:
                    await self._write_places(part, writes, outcomes)
                    # What may be applied yet must not be overtaken by a later part.
                    failed = (outcomes[place] for place in part)
                    failure = next((each for each in failed if each and each.error != "too_large"), None)
                    continue
                mine = failure
            else:
                mine = Failure(503, "not_tried", "an earlier write of the same group failed", "no")
            for place in part:
                outcomes[place] = mine
            if failure is not None and failure.error == "too_large":
                failure = None  # it concerns one value and not the group

    async def _settle_part(self, part: list[Write], group: GroupId) -> Failure | None:
        """`DIVIDED` only once it is known here where the keys have gone."""
        store, until = self.store, trio.current_time() + self.store.host.config.leader_wait_s
        while (failure := await self._propose_part(part, group)) is DIVIDED:
            last = max(key for key, _ in part)  # a group keeps its first key
            await store.division.wait(last)
            if store.place(last) != group:
                break
            if store.division.is_over(until):
                return failure_of(ProposalDropped(f"key {last!r} has gone to a group that was not found"))
        return failure

    async def _propose_part(self, part: list[Write], group: GroupId) -> Failure | None:
        try:
            with self._time_limit(), self._trace():
                result = await self.store.settled(await self.store.propose_to(group, encode_multi(part)))
        except MultiraftError as error:
            return failure_of(error)
        except _Failed as error:
            return error.failure
        if not isinstance(result, Refused):
            return None
        return DIVIDED if result == TWO_GROUPS else Failure(400, "bad_request", result.reason, "no")

    # --- helpers -----------------------------------------------------------------------------

    def _trace(self) -> AbstractContextManager[None]:
        """Within this block, proposals belong to the client's trace, if it has one."""
        headers = {
            name: value for name in ("traceparent", "tracestate") if (value := request.headers.get(name))
        }
        return self.store.host.follow_trace(headers)

    def _check_ready(self) -> None:
        if (reason := self.not_ready()) is not None:
            raise _Failed(starting(reason))

    @contextmanager
    def _time_limit(self, size: int = 0) -> Iterator[None]:
        """The timeout of HTTP clients, which send `size` bytes. The engine leaves timeouts to its callers."""
        limit_s = self.timeout_s + 2 * size // SLOW_BYTES_S
        try:
            with trio.fail_after(limit_s):
                yield
        except trio.TooSlowError:
            raise _Failed(timed_out(limit_s)) from None


class _Failed(Exception):
    def __init__(self, failure: Failure) -> None:
        super().__init__(failure.reason)
        self.failure = failure


def _answering(handler: Callable[[], Awaitable[Answer]], guard: KeyGuard) -> Handler:
    """Check access, and turn what `handler` raises into an answer."""

    async def answer(**_: str) -> Answer:
        if refused := guard.refusal(request.headers.get("Host"), request.headers.get("Authorization")):
            return _failed(refused)
        try:
            return await handler()
        except BadRequest as error:
            return _failed(Failure(400, "bad_request", str(error), "no"))
        except _Failed as error:
            return _failed(error.failure)
        except MultiraftError as error:
            return _failed(failure_of(error))

    return answer


def _failed(failure: Failure) -> Answer:
    headers = {"WWW-Authenticate": 'Bearer realm="multiraft-kv"'} if failure.status == 401 else None
    return Response(Format(JSON).dumps(failure.body()), failure.status, headers, content_type=JSON)


async def _http_error(error: HTTPException) -> Answer:
    """What Quart refuses by itself: an unknown path, a wrong method, a body that is too long."""
    if admin.is_admin_path(request.path):
        return await admin.http_error(error)
    status = error.code or 500
    code = {404: "no_such_path", 405: "method_not_allowed", 413: "too_large"}.get(status, "http_error")
    reason = error.description or error.name
    if status == 404:
        reason = f"there is nothing at {request.path}; keys are at /kv/<key>"
    elif status == 405:
        reason = f"{request.path} does not take {request.method}"
    answer = _failed(Failure(status, code, reason, "no"))
    for name, value in error.get_headers():
        if name.lower() == "allow":
            answer.headers[name] = value
    return answer


def _proposals(places: Sequence[int], writes: Sequence[Write], limit: int) -> Iterator[list[int]]:
    """Cut a group's writes into proposals below `limit` bytes; one too large stands alone."""
    part: list[int] = []
    size = WRITE_OVERHEAD_BYTES
    for place in places:
        key, value = writes[place]
        weight = len(key) + len(value or b"") + WRITE_OVERHEAD_BYTES
        if part and size + weight > limit:
            yield part
            part, size = [], WRITE_OVERHEAD_BYTES
        part.append(place)
        size += weight
    if part:
        yield part


async def _body() -> bytes:
    return cast("bytes", await request.get_data(as_text=False))
