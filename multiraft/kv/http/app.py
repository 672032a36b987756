"""The key-value store over HTTP, on the public API of a host. docs/ and README tell users more.

    PUT    /kv/<key>                      the body is the value; 204
    GET    /kv/<key>                      200 and the value, 404; ?consistency=linearizable|lease|stale
    DELETE /kv/<key>                      204, whether or not there was such a key
    GET    /kv?start=&end=&limit=         rows in key order, `next` to go on with; ?consistency= too
    POST   /kv                            many writes, each with its own outcome
    POST   /batch                         conditions, and writes or reads of any keys, atomically
    GET    /changes?start=&end=           a change feed, as server-sent events; POST takes a long cursor
    PUT    /changes/retention?seconds=    keeps the changes of a span

A write with an `Idempotency-Key` header is applied once, however often it is sent.
The admin API (multiraft.admin) is served beside it.
Keys are percent-encoded bytes; slashes need no encoding. Answers other than values are JSON, or
CBOR where a client asks for it (`Accept: application/cbor`). What was not done says why: answers.py.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager, contextmanager
from functools import partial
from typing import Any, Final, TypeVar, cast

import trio
from quart import Response, request
from werkzeug.exceptions import HTTPException
from werkzeug.routing import BaseConverter

from multiraft.admin import app as admin
from multiraft.admin.guard import Guard, check_origin
from multiraft.admin.web import TOO_MANY_STREAMS, HttpApp
from multiraft.engine.groups.later import Later
from multiraft.errors import MultiraftError
from multiraft.kv.http.access import OPEN, KeyGuard
from multiraft.kv.http.answers import NO_SUCH_KEY, Failure, failure_of, starting, timed_out, wrong_type
from multiraft.kv.http.batch import Batch, read_batch
from multiraft.kv.http.bodies import JSON, BadRequest, Format, Write, page_body, read_writes
from multiraft.kv.http.changes import STREAMS_MAX, Streams, read_cursor
from multiraft.kv.http.openapi import document
from multiraft.kv.http.requests import (
    accepted_format,
    check_headers,
    read_arguments,
    read_count,
    read_idempotency_key,
    read_key,
    read_range_end,
    wants_stale,
)
from multiraft.kv.http.values import read_value, reply_bytes_max, values_reply
from multiraft.kv.ranges import encode_key
from multiraft.kv.types import keys, strings
from multiraft.kv.types.tags import STRING
from multiraft.ranges import KEYS_MAX, Abort, Database, Function, Refused, TransactionTooLarge, serve_clients
from multiraft.runtime.shares import slots
from multiraft.runtime.tasks import run_each
from multiraft.stamps import ATTEMPT_HEADER, stamp_in

POST_BYTES_MAX: Final = 4 << 20
"""Body of one POST."""
PAGE_BYTES_MAX: Final = 1 << 20
"""Bytes of a page. Another thread makes it, in steps that each hold Python's lock: with this size for a few
milliseconds."""
INLINE_PAGE_BYTES: Final = 32 << 10
"""A smaller page is encoded in less time than a hop to a thread takes."""
SCANS_MAX: Final = 16
"""Pages that are built at a time; further scans wait."""
STALE_READS_MAX: Final = 64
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

ENTRY_OVERHEAD_BYTES: Final = 2048
RESULT_BYTES_MAX: Final = 64 << 20
"""Values that one batch reads."""
THREADS_MAX: Final = 2
NOT_TRIED: Final = Failure(503, "not_tried", "an earlier write of the same group failed", "no")

T = TypeVar("T")
Answer = Response
Handler = Callable[..., Awaitable[Answer]]


class KeyConverter(BaseConverter):
    """Everything behind `/kv/`. The key is taken from the raw path, where %2F is not yet a slash."""

    regex = r"[\s\S]*"
    part_isolating = False


def make_app(
    db: Database,
    guard: Guard,
    *,
    key_guard: KeyGuard = OPEN,
    functions: Mapping[str, Function[..., Any]] | None = None,
    not_ready: Callable[[], str | None] = lambda: None,
    request_timeout_s: float = REQUEST_TIMEOUT_S,
) -> HttpApp:
    """The app that serves the store, and the admin API.

    Args:
        db: The store's database.
        guard: Who may use the admin API.
        key_guard: Who may use `/kv`. Default: any client.
        functions: Those that clients of `multiraft.ranges.connect` may call.
        not_ready: Says why keys cannot be served yet; None: they can.
        request_timeout_s: A write without an outcome by then is answered 503, `timeout`. Large ones get
            two seconds more for each MiB. Default: 30 s.
    """
    host = db.cluster.host
    largest = max(POST_BYTES_MAX, host.config.max_proposal_bytes)
    app = HttpApp(
        "multiraft.kv",
        body_bytes_max=largest,
        body_timeout_s=request_timeout_s + largest // SLOW_BYTES_S,
        body_hint="; max_proposal_bytes limits the size of one write",
    )
    app.url_map.merge_slashes = False
    app.url_map.converters["key"] = KeyConverter
    service = serve_clients(app, db, functions or {}, refusal=guard_keys(app, key_guard), not_ready=not_ready)
    store = _Store(app, db, not_ready, request_timeout_s, service.begin_attempt)
    changes = partial(store.changes, Streams(app, db))
    for rule, method, handler in (
        ("/kv/<key:_>", "GET", partial(store.bounded, store.get)),
        ("/kv/<key:_>", "PUT", store.put),
        ("/kv/<key:_>", "DELETE", store.delete),
        ("/kv", "GET", partial(store.bounded, store.scan)),
        ("/kv", "POST", store.write_many),
        ("/batch", "POST", store.batch),
        ("/changes", "GET", changes),
        ("/changes", "POST", changes),
        ("/changes/retention", "PUT", store.retain),
        ("/openapi.json", "GET", _describe),
    ):
        app.add_url_rule(rule, f"{method} {rule}", _answering(handler, key_guard), methods=[method])
    db.node.install_admin(app, guard)
    admin.install(app, host, guard)
    app.register_error_handler(HTTPException, cast("Any", _http_error))
    return app


class _Store:
    def __init__(
        self,
        app: HttpApp,
        db: Database,
        not_ready: Callable[[], str | None],
        timeout_s: float,
        begin_attempt: Callable[[bytes, Sequence[Any]], Awaitable[None]],
    ) -> None:
        self._begin_attempt = begin_attempt
        self.app, self.db, self.host = app, db, db.cluster.host
        self.not_ready = not_ready
        self.timeout_s = timeout_s
        self._scans = slots(SCANS_MAX)
        self._stale_reads = trio.CapacityLimiter(STALE_READS_MAX)
        self._threads = trio.CapacityLimiter(THREADS_MAX)

    async def bounded(self, read: Callable[[], Awaitable[Answer]]) -> Answer:
        with self._time_limit():
            return await self.app.bounded(read)

    # --- one key -----------------------------------------------------------------------------

    async def get(self) -> Answer:
        key = read_key(request.scope["raw_path"])
        stale = wants_stale(read_arguments(request.query_string, "consistency"))
        self._check_ready()
        if stale:
            async with self._stale_reads:
                value = await self.db.query(strings.get, key, stale=True)
        else:
            value = await read_value(self.db, key, self.app.replies, self.app.reservation())
        if isinstance(value, Refused):
            return _failed(wrong_type(await self.db.query(keys.kind, key, stale=stale)))
        if value is None:
            return _failed(NO_SUCH_KEY)
        return Response(
            value,
            content_type="application/octet-stream",
            headers={"Cache-Control": "no-store"},
        )

    async def put(self) -> Answer:
        key = read_key(request.scope["raw_path"])
        check_headers(request.scope["headers"])
        return await self._write(key, await _body())

    async def delete(self) -> Answer:
        key = read_key(request.scope["raw_path"])
        check_headers(request.scope["headers"])
        return await self._write(key, None)

    async def _write(self, key: bytes, value: bytes | None) -> Answer:
        once = read_idempotency_key(request.scope["headers"])
        self._check_ready()
        with self._time_limit(len(value or b"")):
            await self._put([(key, value)], once)
        done = Response(b"", 204)
        done.headers.clear()  # there is no body, and so nothing to say of it (RFC 9110, 8.6)
        return done

    # --- ranges ------------------------------------------------------------------------------

    def _scan_slot(self, key: bytes) -> AbstractAsyncContextManager[None]:
        return self._scans.hold(self.db.cluster.router.ranges.find(key).group)

    async def scan(self) -> Answer:
        form = accepted_format(request.headers.get("Accept"))
        arguments = read_arguments(request.query_string, "start", "end", "limit", "consistency")
        start = read_range_end(arguments, "start") or b""
        async with self._scan_slot(start):
            return await self._page(form, arguments, start)

    async def _page(self, form: Format, arguments: dict[str, bytes], start: bytes) -> Answer:
        """Group after group, as each needs a barrier of its own, until the page is full."""
        end = read_range_end(arguments, "end")
        limit = read_count(arguments, "limit", default=PAGE_ROWS, minimum=1, maximum=PAGE_ROWS_MAX)
        stale = wants_stale(arguments)
        self._check_ready()
        items: list[tuple[bytes, bytes]] = []
        room = PAGE_BYTES_MAX
        following: bytes | None = start
        while following is not None and len(items) < limit and room > 0:
            page = await self.db.scan_page(
                following, end, limit=limit - len(items), max_bytes=room, tag=STRING, stale=stale
            )
            items += page.items
            room -= sum(len(key) + len(value) for key, value in page.items)
            following = None if page.end == end else page.end
            if page.items and following == items[-1][0] + b"\0":
                break  # the next item did not fit
        encode = partial(page_body, items, following, form)
        is_small = len(items) <= PAGE_ROWS and PAGE_BYTES_MAX - room <= INLINE_PAGE_BYTES
        body = encode() if is_small else await self._in_thread(encode)
        return Response(body, content_type=form.content_type)

    # --- many writes -------------------------------------------------------------------------

    async def write_many(self) -> Answer:
        form, writes, once = await self._posted(read_writes)
        outcomes: list[Failure | None] = [None] * len(writes)
        places = range(len(writes))
        if once is not None:
            # A repeat must consist of the same parts, so they cannot depend on the ranges.
            parts = (places[at : at + KEYS_MAX] for at in places[::KEYS_MAX])
            await self._write_parts(parts, writes, outcomes, once)
        else:
            by_range: dict[int, list[int]] = {}
            for place in places:
                by_range.setdefault(self.db.range_of(writes[place][0]), []).append(place)
            limit = self.host.config.max_proposal_bytes
            limit = max(limit - ENTRY_OVERHEAD_BYTES, limit // 2)
            proposals = (_proposals(some, writes, limit) for some in by_range.values())
            await run_each(lambda each: self._write_parts(each, writes, outcomes, None), proposals)
        failed = sum(outcome is not None for outcome in outcomes)
        results = [{"ok": True} if each is None else {"ok": False, **each.body()} for each in outcomes]
        return Response(
            form.dumps({"failed": failed, "results": results}),
            207 if failed else 200,
            content_type=form.content_type,
        )

    async def _write_parts(
        self,
        parts: Iterable[Sequence[int]],
        writes: Sequence[Write],
        outcomes: list[Failure | None],
        once: bytes | None,
    ) -> None:
        """One part after the other: two writes of the same key must not change places."""
        failure: Failure | None = None
        for number, part in enumerate(parts):
            if failure is None or failure.error == "too_large":  # which concerns a value, not the range
                own = once + bytes([number]) if once and number else once
                failure = await self._write_part([writes[place] for place in part], own)
            else:
                failure = NOT_TRIED
            for place in part:
                outcomes[place] = failure

    async def _write_part(self, writes: Sequence[Write], once: bytes | None) -> Failure | None:
        try:
            with self._time_limit():
                await self._put(writes, once)
        except MultiraftError as error:
            return failure_of(error)
        except _Failed as error:
            return error.failure
        return None

    async def batch(self) -> Answer:
        form, batch, once = await self._posted(read_batch)
        try:
            if batch.reads:
                return await self.bounded(partial(self._read_batch, batch, form))
            with self._time_limit():
                if batch.writes and not batch.conditions:
                    await self._put(batch.writes, once)  # so a PUT and its batch repeat each other
                else:
                    stamp = stamp_in(request.headers.get(ATTEMPT_HEADER, "").encode())
                    if stamp and batch.conditions and batch.writes:
                        await self._begin_attempt(batch.conditions[0][0], stamp)
                    await self.db.batch(batch.calls(), idempotency_key=once if batch.writes else None)
        except Abort as abort:
            reason = (
                f"if[{abort.value}]: key {encode_key(batch.conditions[abort.value][0])} has another value"
            )
            return _failed(Failure(412, "condition_failed", reason, "no"))
        return Response(form.dumps({"values": []}), content_type=form.content_type)

    async def _read_batch(self, batch: Batch, form: Format) -> Answer:
        if len(batch.reads) > 1:
            lengths = await self.db.batch((strings.length, key) for key in batch.reads)
            size = sum(each for each in lengths if type(each) is int)
            if size > RESULT_BYTES_MAX:
                raise TransactionTooLarge(f"the values exceed {RESULT_BYTES_MAX >> 20} MiB; read fewer keys")
            await self.app.replies.reserve(self.app.reservation(), reply_bytes_max(size, len(lengths), form))
        async with self._scan_slot(min(batch.reads, default=b"")):
            values = (await self.db.batch(batch.calls()))[len(batch.conditions) :]
        for key, value in zip(batch.reads, values, strict=True):
            if isinstance(value, Refused):
                return _failed(wrong_type(await self.db.query(keys.kind, key)))
        return values_reply(values, form)

    # --- change feeds ------------------------------------------------------------------------

    async def changes(self, streams: Streams) -> Answer:
        arguments = read_arguments(request.query_string, "start", "end", "after", "follow")
        start, end = read_range_end(arguments, "start") or b"", read_range_end(arguments, "end")
        if (follow := arguments.get("follow", b"true")) not in (b"true", b"false"):
            raise BadRequest("follow: must be true or false")
        # The header wins: a browser that reconnects sends it along with the original URL.
        text = (
            request.headers.get("Last-Event-ID", "").encode() or await _body() or arguments.get("after", b"")
        )
        self._check_ready()
        if streams.count >= STREAMS_MAX:
            return _failed(Failure(503, "busy", f"this host has {STREAMS_MAX} open feeds", "no"))
        if not self.app.try_stay():
            return _failed(Failure(503, "busy", TOO_MANY_STREAMS, "no"))
        with self._time_limit():
            waits = follow == b"true" and request.method != "HEAD"
            return await streams.start(start, end, read_cursor(text.strip()), follow=waits)

    async def retain(self) -> Answer:
        arguments = read_arguments(request.query_string, "start", "end", "seconds")
        start, end = read_range_end(arguments, "start") or b"", read_range_end(arguments, "end")
        try:
            seconds = float(arguments["seconds"])
        except (KeyError, ValueError):
            raise BadRequest("seconds: a number is required; 0 turns retention off") from None
        self._check_ready()
        try:
            with self._time_limit():
                await self.db.retain_changes(start, end, seconds)
        except ValueError as error:
            raise BadRequest(str(error)) from None
        done = Response(b"", 204)
        done.headers.clear()
        return done

    # --- helpers -----------------------------------------------------------------------------

    async def _posted(self, read: Callable[[bytes, Format], T]) -> tuple[Format, T, bytes | None]:
        """The format, the decoded body and the idempotency key of a POST."""
        # A page of any site may have a browser send this, but neither PUT nor DELETE.
        foreign = check_origin(request.headers.get("Origin"), request.headers.get("Host"))
        if foreign is not None:
            raise _Failed(Failure(foreign.status, "forbidden", foreign.reason, "no"))
        form = Format.named(request.headers.get("Content-Type"), field="Content-Type")
        body = await _body()
        decode = partial(read, body, form)
        decoded = decode() if len(body) <= INLINE_BYTES_MAX else await self._in_thread(decode)
        self._check_ready()
        return form, decoded, read_idempotency_key(request.scope["headers"])

    def _put(self, writes: Sequence[Write], once: bytes | None) -> Later:
        done = Later()
        self.db.flush()  # other clients' writes do not belong to this trace
        with self._trace():
            self.db.pipeline().put_many(writes, done, idempotency_key=once)
            self.db.flush()
        return done

    async def _in_thread(self, job: Callable[[], T]) -> T:
        return await trio.to_thread.run_sync(job, limiter=self._threads, abandon_on_cancel=True)

    def _trace(self) -> AbstractContextManager[None]:
        """Within this block, proposals belong to the client's trace, if it has one."""
        headers = {
            name: value for name in ("traceparent", "tracestate") if (value := request.headers.get(name))
        }
        return self.host.follow_trace(headers)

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


def guard_keys(app: HttpApp, guard: KeyGuard) -> Callable[[], Answer | None]:
    """Have `guard` decide whose request bodies are kept. Returns its check of the current request."""
    app.guards[""] = lambda header: guard.refusal(header("host"), header("authorization")) is None
    return partial(_refusal, guard)


def _refusal(guard: KeyGuard) -> Answer | None:
    refused = guard.refusal(request.headers.get("Host"), request.headers.get("Authorization"))
    return None if refused is None else _failed(refused)


def _answering(handler: Callable[[], Awaitable[Answer]], guard: KeyGuard) -> Handler:
    """Check access, and turn what `handler` raises into an answer."""

    async def answer(**_: str) -> Answer:
        if (refused := _refusal(guard)) is not None:
            return refused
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
    codes = {400: "bad_request", 404: "no_such_path", 405: "method_not_allowed", 413: "too_large"}
    code = codes.get(status, "http_error")
    reason = error.description or error.name
    if status == 404:
        reason = f"there is nothing at {request.path}; keys are at /kv/<key>"
    elif status == 405:
        reason = f"{request.path} does not take {request.method}"
    answer = _failed(Failure(status, code, reason, "maybe" if status >= 500 else "no"))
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
        if part and (size + weight > limit or len(part) == KEYS_MAX):
            yield part
            part, size = [], WRITE_OVERHEAD_BYTES
        part.append(place)
        size += weight
    if part:
        yield part


async def _describe() -> Answer:
    return Response(Format(JSON).dumps(document()), content_type=JSON)


async def _body() -> bytes:
    return cast("bytes", await request.get_data(as_text=False))
