"""`/admin/cluster`: how a cluster is, and what people tell it. Served beside the admin API of each host."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from itertools import chain
from math import inf
from typing import TYPE_CHECKING, Any, Final, cast
from urllib.parse import quote_from_bytes

import attrs
import cbor2
import trio
from quart import Response, request

from multiraft.admin.app import TEXT_IDS
from multiraft.admin.calls import key_of
from multiraft.admin.failures import Failure, Refused, bad_request, failure_of, timed_out
from multiraft.admin.guard import Guard, Header
from multiraft.admin.kinds import BadRequest
from multiraft.admin.live import with_text_ids
from multiraft.admin.status import described_keys
from multiraft.admin.web import HttpApp
from multiraft.backup import CLIENT_CALL
from multiraft.cluster import by_hand
from multiraft.cluster.model.table import HostState
from multiraft.cluster.planning.status import OUTDATED, UNLED
from multiraft.cluster.range_list import HOT, PAGE_MAX
from multiraft.errors import HostUnreachable, MultiraftError
from multiraft.runtime.threads import run_in_thread

if TYPE_CHECKING:
    from multiraft.cluster.cluster import Cluster

PATH: Final = "/admin/cluster"
TIMEOUT_S: Final = 30.0
FOUND_S: Final = 25.0
LOOK_S: Final = 0.1

Body = dict[str, Any]


Change = Callable[[Body], Awaitable[object]]


def install(app: HttpApp, cluster: Cluster, guard: Guard) -> None:
    """Add the routes, for whoever may use the admin API."""
    routes = _Routes(cluster, guard)
    app.add_url_rule(PATH, "cluster", routes.look, methods=["GET"])
    app.add_url_rule(f"{PATH}/ranges", "cluster ranges", routes.ranges, methods=["GET"])
    app.add_url_rule(f"{PATH}/hot", "cluster hot", partial(routes.hot, app.guards), methods=["GET"])
    app.add_url_rule(f"{PATH}/init", "cluster init", routes.init, methods=["POST"])
    app.add_url_rule(f"{PATH}/split", "cluster split", routes.split, methods=["POST"])
    app.add_url_rule(f"{PATH}/merge", "cluster merge", routes.merge, methods=["POST"])
    app.add_url_rule(f"{PATH}/backup", "cluster backup", routes.backup, methods=["POST"])
    changes: Mapping[str, Change] = {
        "move": routes.move,
        "settings": routes.configure,
        "drain": routes.drain,
        "resume": routes.resume,
        "remove": routes.remove,
    }
    for name, change in changes.items():
        app.add_url_rule(
            f"{PATH}/{name}", f"cluster {name}", partial(routes.change, change), methods=["POST"]
        )


class _Routes:
    """A method for each route, and what they have in common."""

    def __init__(self, cluster: Cluster, guard: Guard) -> None:
        self._cluster = cluster
        self._guard = guard
        self._looking = trio.Lock()
        """One at a time looks at all groups."""

    async def look(self) -> Response:
        return await self._answer(self._look, changes=False)

    async def ranges(self) -> Response:
        return await self._answer(self._ranges, changes=False, outside=True)

    async def hot(self, guards: Mapping[str, Callable[[Header], bool]]) -> Response:
        return await self._answer(partial(self._hot, guards[""]), changes=False, outside=True)

    async def _hot(self, may_read_keys: Callable[[Header], bool]) -> object:
        host, token = self._cluster.host, request.headers.get("X-Data-Token")
        try:
            found = cbor2.loads(await host.call(host.address, HOT, b""))
        except HostUnreachable:
            raise Refused(Failure(409, "NoDatabase", "this host runs no database")) from None

        def with_token(name: str) -> str | None:
            return f"Bearer {token}" if name == "authorization" else request.headers.get(name)

        if may_read_keys(request.headers.get) or (token and may_read_keys(with_token)):
            return found
        return found | {"used": None, "contended": None}

    async def init(self) -> Response:
        return await self._answer(self._init, changes=True, outside=True)

    async def split(self) -> Response:
        return await self._answer(self._split, changes=True)

    async def merge(self) -> Response:
        return await self._answer(self._merge, changes=True)

    async def backup(self) -> Response:
        """Relay one request of `multiraft backup`. Each has its own time limit."""
        return await self._answer(self._backup, changes=True, outside=True, timeout_s=inf)

    async def _backup(self) -> bytes:
        try:
            body = bytes.fromhex(cast("str", (await _body()).get("request")))
        except (TypeError, ValueError):
            raise _bad("request must be a string of hexadecimal digits") from None
        host = self._cluster.host
        try:
            if host.groups:
                return await host.call(host.address, CLIENT_CALL, body)
        except HostUnreachable:
            if self._cluster.router.starting or host.is_closing:
                raise
        raise Refused(Failure(409, "NoDatabase", "this host has no database to take a consistent backup of"))

    async def change(self, change: Change) -> Response:
        """Carry out one of the changes below; the answer is the cluster as it is then."""
        return await self._answer(partial(self._change, change), changes=True)

    async def move(self, body: Body) -> None:
        group, to = body.get("group"), body.get("to")
        if type(group) is not int or not isinstance(to, list) or not all(map(_is_host, to)):
            raise _bad('give a group and its hosts: {"group": 1, "to": [1, 2, "10.0.0.3:7001"]}')
        await self._cluster.move(group, cast("list[int | str]", to))

    async def configure(self, body: Body) -> None:
        await self._cluster.configure(**body)

    async def drain(self, body: Body) -> None:
        await self._cluster.mark(_host(body), HostState.DRAINING)

    async def resume(self, body: Body) -> None:
        await self._cluster.mark(_host(body), HostState.UP)

    async def remove(self, body: Body) -> None:
        await self._cluster.forget_host(_host(body))

    async def _look(self) -> object:
        return await described(self._cluster, self._looking, *_listing())

    async def _ranges(self) -> object:
        _, limit = _listing()
        limit = PAGE_MAX if limit is None else min(limit, PAGE_MAX)
        start = key_of(request.args.get("start", ""), "start")
        ranges = self._cluster.range_list.all()
        rest = [each for each in ranges if each.keys.end is None or each.keys.end > start]
        if "groups" in request.args:
            wanted = {*request.args["groups"].split(",")}
            rest = [each for each in rest if str(each.id) in wanted]
        if request.args.get("brief") == "1":
            limit = len(rest)
        else:
            await self._cluster.range_list.ask_leaders(rest[:limit])
        return {
            "total": len(ranges),
            "ranges": [
                {
                    "id": each.id,
                    "keys": described_keys(each.keys),
                    "replicas": each.replicas,
                    "leader": each.leader,
                    "bytes": each.size,
                }
                for each in rest[:limit]
            ],
            "next": _quoted(rest[limit].keys.start) if len(rest) > limit else None,
        }

    async def _init(self) -> object:
        await trio.lowlevel.checkpoint()
        if self._cluster.router.has_table:
            reason = "this host is in a cluster already"
            raise Refused(Failure(409, "MembershipRejected", reason))
        if self._cluster.directory_request is None:
            self._cluster.may_begin = True
        else:
            await self._found()
        return {"host": self._cluster.host.address, "begun": self._cluster.router.has_table}

    async def _found(self) -> None:
        """Have the hosts of a store make their directory, as for a host that joins. Raises: Refused."""
        router = self._cluster.router
        with trio.move_on_after(FOUND_S):
            while not router.has_table or router.table.settings is None:
                self._cluster.wanted()
                await trio.sleep(LOOK_S)
        if not router.has_table:  # else it only lacks groups without a leader
            reason = f"the directory group is not ready yet: {self._cluster.wanted()}"
            raise Refused(Failure(503, "NoLeader", reason, "maybe"))

    async def _split(self) -> object:
        body = await _body()
        group, at = body.get("group"), body.get("at")
        if type(group) is not int or type(at) is not str:
            raise _bad('give a group and the first key of the new one: {"group": 1, "at": "m"}')
        return {"id": await by_hand.split(self._cluster.router, group, key_of(at, "at"))}

    async def _merge(self) -> object:
        body = await _body()
        left, right = body.get("left"), body.get("right")
        if type(left) is not int or type(right) is not int:
            raise _bad('give a group and the one whose keys follow: {"left": 1, "right": 2}')
        return {"id": left, "waits": await by_hand.merge(self._cluster.router, left, right)}

    async def _change(self, change: Change) -> object:
        body = await _body()
        listing = _listing()  # a request that is refused changes nothing
        await change(body)
        return await described(self._cluster, self._looking, *listing)

    async def _answer(
        self,
        run: Callable[[], Awaitable[object]],
        *,
        changes: bool,
        outside: bool = False,
        timeout_s: float | None = None,
    ) -> Response:
        """What `run` returns, or why it failed. `outside`: a host that is in no cluster yet may do it."""
        try:
            self._guard.check(request.headers.get, changes=changes)
            if not self._cluster.router.has_table and not outside:
                reason = (
                    "there is no directory group until `multiraft cluster init` runs or a host joins with "
                    "--join ADDRESS"
                )
                raise Refused(Failure(409, "NoDirectory", reason))  # noqa: TRY301 - as all others
            with trio.move_on_after(timeout_s or TIMEOUT_S):
                return _answer(await run(), 200)
            failure = timed_out(TIMEOUT_S, changes=changes)
        except Refused as refused:
            failure = refused.failure
        except BadRequest as error:
            failure = bad_request(error)
        except MultiraftError as error:
            failure = failure_of(error)
        return _answer(failure.body(), failure.status)


async def _body() -> Body:
    """Of the request. Raises: Refused."""
    body = await request.get_json(force=True, silent=True)
    if not isinstance(body, dict):
        raise _bad("the body has to be a JSON object")
    body.pop("timeout_s", None)  # all POSTs of the admin API take it; here nothing waits for long
    return body


def _listing() -> tuple[bool, int | None]:
    """Whether all groups are asked for, and how many at most. Raises: Refused."""
    limit = request.args.get("limit")
    if limit is not None and not (limit.isdecimal() and len(limit) < 10):
        raise _bad(f"limit: {limit!r:.40} is not a number of groups")
    return request.args.get("groups") != "waiting", None if limit is None else int(limit)


def _is_host(value: object) -> bool:
    return type(value) in (int, str)


def _host(body: Body) -> int | str:
    host = body.get("host")
    if not _is_host(host) or len(body) != 1:
        raise _bad('give a host by its number or address: {"host": 2}')
    return cast("int | str", host)


def _bad(reason: str) -> Refused:
    return Refused(Failure(400, "BadRequest", reason))


async def described(
    cluster: Cluster, looking: trio.Lock, all_groups: bool = True, limit: int | None = None
) -> dict[str, object]:
    """As JSON has it. Keys are percent-encoded.

    Args:
        looking: Held while all groups are looked at.
        all_groups: False: only those that are not as they should be.
        limit: Groups that are listed at most. None: any number.
    """
    overview = await cluster.overview()
    async with looking:
        status = await run_in_thread(cluster.overseer.status(overview))
    copies = Counter(chain.from_iterable(group.hosts for group in status.groups))
    # Without the directory's leader this host says whom it hears itself.
    shares = () if overview is not None else (await cluster.host.health()).hosts
    silent_s = {share.address: share.silent_s for share in shares}
    hosts = []
    for host in status.hosts:
        known = None if overview is None else overview.hosts.get(host.number)
        hosts.append(
            {
                "number": host.number,
                "address": host.address,
                "zone": host.zone,
                "machine": host.machine,
                "capacity": host.capacity,
                "state": host.state.value,
                "copies": copies[host.number],
                "leading": None if known is None else known.leading,
                "load": None if known is None else known.load,
                "silent_s": silent_s.get(host.address) if known is None else known.silent_s,
                "not_ready": None if known is None else known.not_ready,
                "left": None if host.state is HostState.UP else await cluster.left_on(host.number),
            }
        )
    waiting = [group for group in status.groups if group.waits is not None]
    is_unled = overview is None and not any(each.startswith(OUTDATED) for each in status.warnings)
    return {
        "host": status.host,
        "settings": attrs.asdict(status.settings),
        "warnings": [*dict.fromkeys([*[UNLED] * is_unled, *status.warnings, *cluster.host.machine_warnings])],
        "hosts": hosts,
        "total": len(status.groups),
        "waiting": len(waiting),
        **({"sparse": True} if cluster.router.table.allocation.vacant else {}),
        "groups": [
            {
                "id": each.id,
                "start": _quoted(each.key_range.start),
                "end": None if each.key_range.end is None else _quoted(each.key_range.end),
                "hosts": list(each.hosts),
                "target": list(each.target),
                "waits": each.waits,
            }
            for each in (status.groups if all_groups else waiting)[:limit]
        ],
    }


def _quoted(key: bytes) -> str:
    return quote_from_bytes(key, safe="")


def _answer(value: object, status: int) -> Response:
    if request.headers.get("Accept") == TEXT_IDS:
        value = with_text_ids(value)
    headers = {"Cache-Control": "no-store", "X-Content-Type-Options": "nosniff"}
    if isinstance(value, bytes):
        return Response(value, status, content_type="application/cbor", headers=headers)
    return Response(json.dumps(value), status, content_type="application/json", headers=headers)
