"""A client of the key-value store for Python programs, under trio or asyncio.

    async with Client(["10.0.0.1:8001", "10.0.0.2:8001"]) as store:
        await store.put(b"greeting", b"hello")
        print(await store.get(b"greeting"))

Any host answers for any key, so one that does not answer is left for the next. What was certainly not applied
is tried again until `patience_s` is over. What may have been applied is never repeated in silence: the caller
is told, and knows whether a second time does harm.
"""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Iterable, Sequence
from types import TracebackType
from typing import Any, Final
from urllib.parse import quote_from_bytes

import anyio
import attrs
import cbor2
import httpx

from multiraft.config import TlsConfig, check_token_format, normalize_address, read_token
from multiraft.counts import count
from multiraft.errors import ConfigError, MultiraftError, NoLeader, OutcomeUnknown
from multiraft.transport.tls import load_tls

PAUSE_S_MIN: Final = 0.02
PAUSE_S_MAX: Final = 1.0
"""Between tries; twice as long each time."""
CBOR: Final = "application/cbor"
VALUE: Final = "application/octet-stream"
DONE: Final = {(200, VALUE), (200, CBOR), (207, CBOR)}
"""What hosts answer to what they have done, beside 204. Whatever else has that port says something else."""


class StoreRefused(MultiraftError):
    """The store refuses the request for good, as the key holds another type, for example. Nothing was
    applied."""


@attrs.frozen
class _NotApplied(Exception):
    """Certainly not applied. Another host, or the same one later, may do it."""

    reason: str


class Client:
    """The store, by way of whichever of its hosts answers.

    Args:
        hosts: `http` addresses of any hosts of the cluster, one at least.
        tls: Files of a certificate for hosts with `http_tls`. Default: cleartext.
        http_token: The hosts' `kv.http_token`. Default: none.
        http_token_file: A file that contains the token, instead of `http_token`. Default: none.
        patience_s: How long a call goes on trying. Default: 10 s.
        attempt_s: How long one host may take for one request. Default: 5 s.

    Raises:
        ConfigError: An address is none, or a file cannot be used.
    """

    def __init__(
        self,
        hosts: Sequence[str],
        *,
        tls: TlsConfig | None = None,
        http_token: str | None = None,
        http_token_file: str | os.PathLike[str] | None = None,
        patience_s: float = 10.0,
        attempt_s: float = 5.0,
    ) -> None:
        if isinstance(hosts, str) or not hosts:
            raise ConfigError("hosts", f"{hosts!r} is not a list of http addresses")
        if tls is None and any(str(host).startswith("https://") for host in hosts):
            raise ConfigError("tls", "is required: hosts that speak HTTPS ask for a certificate")
        check_token_format(http_token, "http_token")
        if http_token_file is not None:
            if http_token is not None:
                raise ConfigError("http_token_file", "cannot be given together with http_token")
            http_token = read_token(http_token_file, "http_token_file")
        scheme = "http" if tls is None else "https"
        self._hosts = [f"{scheme}://{normalize_address(host, 'hosts')}" for host in hosts]
        self._patience_s = patience_s
        self._http = httpx.AsyncClient(
            headers=None if http_token is None else {"Authorization": f"Bearer {http_token}"},
            timeout=attempt_s,
            trust_env=False,
            verify=False if tls is None else load_tls(tls, "tls").client,
        )

    async def __aenter__(self) -> Client:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        await self._http.aclose()

    async def get(self, key: bytes, *, stale: bool = False) -> bytes | None:
        """The value; None: there is no such key. Unless `stale`, it sees all that was acknowledged before.

        Raises:
            NoLeader: No host could answer within `patience_s`.
            StoreRefused: The key holds no string.
        """
        path = f"/kv/{_quoted(key)}" + ("?consistency=stale" if stale else "")
        answer = await self._ask("GET", path, repeatable=True)
        return None if answer.status_code == 404 else answer.content

    async def put(self, key: bytes, value: bytes) -> None:
        """Write one key, durably on a majority when this returns.

        Raises:
            OutcomeUnknown: It may have been applied, or may yet be.
            NoLeader: Certainly not applied: no host could within `patience_s`.
            StoreRefused: Certainly not applied: it is too large, for one.
        """
        if value is None:  # which deletes the key in `write_many`
            raise TypeError("a value is bytes, not None; `delete` deletes a key")
        await self._ask("PUT", f"/kv/{_quoted(key)}", content=value)

    async def delete(self, key: bytes) -> None:
        """Delete one key, whether or not it is there. Raises: as `put`."""
        await self._ask("DELETE", f"/kv/{_quoted(key)}")

    async def scan(
        self, start: bytes = b"", end: bytes | None = None, *, stale: bool = False
    ) -> AsyncIterator[tuple[bytes, bytes]]:
        """Keys and values from `start`, included, to `end`, excluded, in order. Raises: as `get`.

        Each group's part is as of one moment, and the whole is not. Hashes, which Redis' clients make, are
        left out.
        """
        following: bytes | None = start
        while following is not None:
            path = f"/kv?limit=1000&start={_quoted(following)}"
            path += "" if end is None else f"&end={_quoted(end)}"
            path += "&consistency=stale" if stale else ""
            page = cbor2.loads((await self._ask("GET", path, repeatable=True)).content)
            for row in page["items"]:
                yield row["key"], row["value"]
            following = page["next"]

    async def write_many(self, writes: Iterable[tuple[bytes, bytes | None]]) -> None:
        """Put, or with None delete, many keys in one request. Writes of one group take effect together.

        Raises:
            OutcomeUnknown: Some may have been applied, and not all of them were acknowledged.
            As `put`, for a request of which certainly nothing was applied.
        """
        body = [
            {"op": "delete", "key": key} if value is None else {"op": "put", "key": key, "value": value}
            for key, value in writes
        ]
        answer = await self._ask("POST", "/kv", content=cbor2.dumps(body))
        if answer.status_code == 207:
            failed = [each for each in cbor2.loads(answer.content)["results"] if not each["ok"]]
            reason = failed[0]["reason"]
            raise OutcomeUnknown(f"{len(failed)} of {count(len(body), 'write')} not acknowledged: {reason}")

    async def _ask(
        self, method: str, path: str, *, repeatable: bool = False, **request: Any
    ) -> httpx.Response:
        """Ask hosts in turn, the one that answered last first, until one did it."""
        pause, reason, asked = PAUSE_S_MIN, "no host answered", False
        with anyio.move_on_after(self._patience_s):
            while True:
                for host in [*self._hosts]:
                    asked = True
                    try:
                        answer = await self._try(host, method, path, repeatable, request)
                    except _NotApplied as error:
                        reason, asked = error.reason, False
                    else:
                        self._hosts.sort(key=host.__ne__)
                        return answer
                await anyio.sleep(pause)
                pause = min(2 * pause, PAUSE_S_MAX)
        if asked and not repeatable:
            raise OutcomeUnknown(f"no outcome within {self._patience_s:g} s")
        raise NoLeader(f"not done within {self._patience_s:g} s: {reason}")

    async def _try(
        self, host: str, method: str, path: str, repeatable: bool, request: dict[str, Any]
    ) -> httpx.Response:
        """Ask one host, once. Raises: _NotApplied, and what the caller is to be told."""
        headers = {"Accept": CBOR, "Content-Type": CBOR}
        try:
            answer = await self._http.request(method, host + path, headers=headers, **request)
        except (httpx.ConnectError, httpx.ConnectTimeout, httpx.PoolTimeout) as error:
            raise _NotApplied(f"{host}: {error or type(error).__name__}") from None
        except httpx.TransportError as error:
            reason = f"{host} broke off: {error or type(error).__name__}"
            raise (_NotApplied(reason) if repeatable else OutcomeUnknown(reason)) from None
        if answer.status_code == 204 or (answer.status_code, answer.headers.get("content-type")) in DONE:
            return answer
        told = _told(answer)
        if told.get("error") == "no_such_key":
            return answer
        if answer.status_code < 500 and "error" not in told:
            raise _NotApplied(f"what answers at {host} is no host of the store (HTTP {answer.status_code})")
        reason = f"{host}: {told.get('reason', f'HTTP {answer.status_code}')}"
        if answer.status_code < 500:
            raise StoreRefused(reason)
        if repeatable or told.get("applied") == "no":
            raise _NotApplied(reason)
        raise OutcomeUnknown(reason)


def _told(answer: httpx.Response) -> dict[str, Any]:
    """What a host says of a refusal. Empty: it is no host of the store that answers."""
    try:
        told = (
            cbor2.loads(answer.content) if CBOR in answer.headers.get("content-type", "") else answer.json()
        )
    except ValueError:
        return {}
    return told if isinstance(told, dict) else {}


def _quoted(data: bytes) -> str:
    # httpx would remove the path segments "." and ".." (RFC 3986, 5.2.4).
    return quote_from_bytes(data, safe="").replace(".", "%2E")
