"""The Sentinel commands that clients use to find a working host.

Every host accepts writes, so hosts need not agree on a master. Each names itself while it is ready, which
keeps its answer stable, and otherwise another host that is ready.
"""

from __future__ import annotations

from hashlib import sha1
from typing import TYPE_CHECKING, Final

import cbor2
import trio

from multiraft.admin.guard import is_loopback
from multiraft.host.unexpected import contained
from multiraft.kv.redis.commands.reply import NULL_ARRAY, Reply
from multiraft.kv.redis.words import Words, Wrong
from multiraft.kv.siblings import ask_each
from multiraft.logs import get_logger

if TYPE_CHECKING:
    from multiraft.kv.redis.server import Server
    from multiraft.kv.redis.session import Handler, Session
    from multiraft.kv.redis.workspace import Workspace

RPC: Final = "redis-sentinel"
ANSWER_S: Final = 0.4
"""Below the 0.5 s for which many clients wait for a sentinel."""
CUT_OFF_S: Final = 3
USUAL_NAME: Final = "mymaster"
_LOOPBACK_OF: Final = {"0.0.0.0": "127.0.0.1", "::": "::1"}

Endpoint = tuple[str, int]

log = get_logger("multiraft.redis")


def _split(address: str) -> Endpoint:
    name, _, port = address.rpartition(":")
    return name.strip("[]"), int(port)


def _is_local(name: str) -> bool:
    return name == "localhost" or is_loopback(name)


class Sentinel:
    """Answers for one port."""

    def __init__(self, server: Server) -> None:
        self._server = server
        self._host = server.db.cluster.host
        self._endpoint: Endpoint = "", 0
        self._watching = False

    def listen(self, address: str) -> None:
        """Answer other hosts. `address` is what clients dial, or a wildcard."""

        async def answer(_: bytes) -> bytes:
            return cbor2.dumps([*self._own(local=False), await self._is_ready()])

        self._endpoint = _split(address)
        self._host.answer(RPC, answer)

    def _own(self, *, local: bool) -> Endpoint:
        name, port = self._endpoint
        if name in _LOOPBACK_OF:
            name = _LOOPBACK_OF[name] if local else _split(self._host.address)[0]
        return name, port

    async def _is_ready(self) -> bool:
        host = self._host
        return not (host.is_closing or host.disk_full or self._is_cut_off() or await host.not_ready())

    def _is_cut_off(self) -> bool:
        peers = self._server.db.peers()
        return 2 * sum(map(self._host.is_silent, peers)) > len(peers)

    async def _others(self) -> dict[Endpoint, bool]:
        """Whether each reachable host with a Redis port is ready. Loopback ports of other machines
        are left out."""
        peers = [each for each in self._server.db.peers() if not self._host.is_silent(each)]
        answers = await ask_each(self._host, peers, RPC, None, ANSWER_S)
        return {
            (name, port): ready
            for address, (name, port, ready, *_) in sorted(answers.items())
            if not _is_local(name)
            or _is_local(at := _split(address)[0])
            or at == _split(self._host.address)[0]
        }

    async def _master(self, own: Endpoint) -> Endpoint | None:
        if await self._is_ready():
            return own
        for endpoint, ready in (await self._others()).items():
            if ready:
                return endpoint
        # One range without a leader can make all hosts unready, and the other ranges still work.
        return None if self._server.not_ready() or await self._is_stranded() else own

    async def _is_stranded(self) -> bool:
        return self._is_cut_off() and bool(await self._host.not_ready())

    async def _disconnect_when_stranded(self) -> None:
        """Clients ask for the master again only when their connection ends."""
        seconds = 0
        try:
            while seconds < CUT_OFF_S:
                await trio.sleep(1)
                seconds = seconds + 1 if await self._is_stranded() else 0
        finally:
            self._watching = False
        log.warning("most hosts are unreachable; disconnecting Redis clients so that they fail over")
        for session in [*self._server.sessions.values()]:
            session.close()
            session.wake()

    async def answer(self, words: Words, client: str) -> Reply:
        """Raises: Wrong."""
        subcommand, own = words[1].upper(), self._own(local=is_loopback(_split(client)[0]))
        if subcommand in {b"REPLICAS", b"SLAVES"}:
            return []
        if subcommand == b"MYID":
            return _run_id(self._own(local=False))
        if subcommand == b"SENTINELS":
            others = sorted((await self._others()).keys() - {self._own(local=False)})
            return [_instance(_run_id(each), each, b"sentinel") for each in others]
        master = await self._master(own)
        if master is not None and not self._watching:
            self._watching = True
            self._server.nursery.start_soon(contained, self._disconnect_when_stranded)
        if subcommand == b"GET-MASTER-ADDR-BY-NAME":
            return NULL_ARRAY if master is None else [master[0].encode(), b"%d" % master[1]]
        if subcommand == b"CKQUORUM":
            if master is None:
                raise Wrong("NOQUORUM this host is not ready, and reaches no host that is")
            return "OK a host is available"
        peers = len(self._server.db.peers())

        def described(name: bytes) -> dict[bytes, bytes]:
            return _instance(name, master or own, b"master" if master else b"s_down,o_down,master") | {
                b"role-reported": b"master",
                b"num-slaves": b"0",
                b"num-other-sentinels": b"%d" % peers,
                b"quorum": b"%d" % ((peers + 1) // 2 + 1),
            }

        if subcommand == b"MASTER":
            return described(words[2])
        return [
            described(name.encode()) for name in dict.fromkeys((self._host.config.cluster_id, USUAL_NAME))
        ]


def _run_id(endpoint: Endpoint) -> bytes:
    return sha1(repr(endpoint).encode(), usedforsecurity=False).hexdigest().encode()


def _instance(name: bytes, endpoint: Endpoint, flags: bytes) -> dict[bytes, bytes]:
    return {
        b"name": name,
        b"ip": endpoint[0].encode(),
        b"port": b"%d" % endpoint[1],
        b"runid": _run_id(endpoint),
        b"flags": flags,
    }


async def _sentinel(session: Session, words: Words, _: Workspace | None) -> Reply:
    return await session.server.sentinel.answer(words, session.address)


HANDLERS: Final[dict[bytes, Handler]] = {b"SENTINEL": _sentinel}
