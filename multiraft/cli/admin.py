"""Asking a running host, over the admin API on its `http` address."""

from __future__ import annotations

import json
import socket
import ssl
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial, wraps
from http.client import HTTPConnection, HTTPException, HTTPResponse, IncompleteRead
from math import isnan
from typing import Any, Final, TypeVar
from urllib.parse import urlencode

import attrs
import click

from multiraft.config import TlsConfig, normalize_address, read_token
from multiraft.errors import ConfigError, MultiraftError
from multiraft.secret import pinned_context, why_mistrusted, without_authority

TIMEOUT_S: Final = 10.0
"""Timeout of questions."""
OUTCOME_S: Final = 30.0
"""Timeout of changes, unless --timeout says otherwise."""
STREAM_S: Final = 60.0
"""Hosts send a line more often than that, whatever happens."""
PROBE_S: Final = 2.0
"""How long one of a name's addresses has to answer before the next one is tried."""
NDJSON: Final = "application/x-ndjson"
PAGE_GROUPS: Final = 1_000

F = TypeVar("F", bound=Callable[..., Any])


class Seconds(click.FloatRange):
    """A time within bounds. Not a number is within all bounds for click."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        seconds: float = super().convert(value, param, ctx)
        if isnan(seconds):
            self.fail(f"{value!r} is not a number of seconds", param, ctx)
        return seconds


json_option = click.option("--json", "as_json", is_flag=True, help="Print the result as JSON.")
group_argument = click.argument("group_id", metavar="GROUP", type=click.IntRange(1))
seconds_option = partial(
    click.option,
    "--timeout",
    "timeout_s",
    type=Seconds(0, 600, min_open=True),
    show_default=True,
    metavar="SECONDS",
)
timeout_option = seconds_option(default=OUTCOME_S, help="How long to wait for the outcome.")


class MemberName(click.ParamType[str]):
    """A member by its id, or by the address of its host."""

    name = "member"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> str:
        text = str(value)
        if text.isascii() and text.isdecimal() and int(text) > 0:
            return text
        try:
            return normalize_address(text)
        except ConfigError:
            self.fail(f"{text!r} is neither a member's id nor the host:port of its host", param, ctx)


class HostUnreachable(MultiraftError):
    """Nobody answers there, or it is no multiraft host."""


class HostRefused(MultiraftError):
    """The host would not, or could not, do it. The text is the host's."""


class NotHere(HostRefused):
    """The host does not have the group."""


class Starting(HostRefused):
    """The host answers only probes so far."""


class NoCluster(HostRefused):
    """The host is in no cluster that hosts join: its groups are placed by hand."""


def asks_host(command: F, token: str = "a token of the role admin, or admin_token") -> F:
    """Give a command the options that say which host to ask and how, as one parameter `api`."""

    @wraps(command)
    def ask(
        *,
        address: str,
        token_file: str | None,
        cert: str | None,
        key: str | None,
        ca: str | None,
        **others: Any,
    ) -> Any:
        api = open_api(address, token_file=token_file, cert=cert, key=key, ca=ca)
        return command(api=api, **others)

    for option in reversed(
        (
            click.option(
                *("--host", "address"),
                required=True,
                envvar="MULTIRAFT_HOST",
                metavar="HOST:PORT",
                show_envvar=True,
                help="HTTP address of the host to contact.",
            ),
            click.option(
                "--token-file",
                envvar="MULTIRAFT_TOKEN_FILE",
                metavar="FILE",
                show_envvar=True,
                help=f"File that contains {token}.",
            ),
            click.option("--cert", metavar="FILE", help="Client certificate for mutual TLS (PEM)."),
            click.option("--key", metavar="FILE", help="Private key of the client certificate (PEM)."),
            click.option("--ca", metavar="FILE", help="CA that issued the host's certificate (PEM)."),
            json_option,
        )
    ):
        ask = option(ask)
    return ask  # type: ignore[return-value]  # what click calls has other parameters


def open_api(
    address: str,
    *,
    token_file: str | None = None,
    cert: str | None = None,
    key: str | None = None,
    ca: str | None = None,
) -> Api:
    """A client of the host at `address`.

    Raises:
        ConfigError: The address is none, or a file cannot be used.
    """
    place = normalize_address(address, "host")
    at = partial(open_api, token_file=token_file, cert=cert, key=key, ca=ca)
    token = None if token_file is None else read_token(token_file, "--token-file")
    headers = {} if token is None else {"Authorization": f"Bearer {without_authority(token)}"}
    if (pinned := pinned_context(token, "--token-file", has_tls=bool(cert or key or ca))) is not None:
        return Api(place, headers, pinned, at, token)
    if cert and key and ca:
        certificates = TlsConfig(cert=cert, key=key, ca=ca)
        return Api(place, headers, _context(certificates), at, token, certificates)
    if address.startswith("https://") or cert or key or ca:
        missing = "--cert" if not cert else "--key" if not key else "--ca"
        raise ConfigError(
            missing, "is required: HTTPS needs --cert, --key and --ca, or a token of the cluster's secret"
        )
    return Api(place, headers, None, at, token)


@attrs.frozen
class Answer:
    """What came back, as a whole."""

    status: int
    kind: str
    """Its content type."""
    body: bytes

    def object(self) -> dict[str, Any]:
        """Its JSON object; empty: it has none."""
        try:
            body = json.loads(self.body)
        except ValueError:  # UnicodeDecodeError included
            return {}
        return body if isinstance(body, dict) else {}


class _NotConnected(Exception):
    """There is no connection: the cause says why."""


class _Dialer:
    """Stays with the first address of a name that answers, so that a command's requests reach one host."""

    _chosen: tuple[Any, ...] = ()

    def connect(self, place: str, tls: ssl.SSLContext | None) -> HTTPConnection:
        """Raises: OSError."""

        def opened(address: tuple[Any, ...], timeout_s: float) -> HTTPConnection:
            connection, sock = HTTPConnection(place), socket.create_connection(address, timeout_s)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            connection.sock = sock if tls is None else tls.wrap_socket(sock, server_hostname=name)
            return connection

        name, _, port = place.rpartition(":")
        name = name.strip("[]")
        if self._chosen:
            try:
                return opened(self._chosen, TIMEOUT_S)
            except ConnectionRefusedError:  # that host is down, and a command that polls goes on elsewhere
                self._chosen = ()
        found = [each[4][:2] for each in socket.getaddrinfo(name, int(port), type=socket.SOCK_STREAM)]
        if len(found) == 1:
            return opened((name, int(port)), TIMEOUT_S)
        # A hung host still accepts connections. A change must not be sent twice, so a probe goes first.
        for each in found:
            with suppress(OSError, HTTPException), closing(opened(each, PROBE_S)) as probe:
                probe.request("GET", "/health", headers={"Connection": "close"})
                probe.getresponse().read()
                break
        else:  # all are slow or down
            with socket.create_connection((name, int(port)), TIMEOUT_S) as sock:
                each = sock.getpeername()[:2]
        self._chosen = self._chosen or each  # another thread may have chosen meanwhile
        return opened(self._chosen, TIMEOUT_S)


@attrs.frozen
class Api:
    """The admin API of one host. Raises, wherever it is asked: HostUnreachable, HostRefused, ConfigError.

    Several threads may use it. Each request has a connection of its own, from the standard library: to import
    a client that does more took longer than all else that most commands do.
    """

    place: str
    """`host:port`."""
    _headers: dict[str, str] = attrs.field(repr=False)
    tls: ssl.SSLContext | None
    at: Callable[[str], Api]
    """Another host, by its http address, with the same credentials."""
    token: str | None = attrs.field(default=None, repr=False)
    certificates: TlsConfig | None = None
    _dialer: _Dialer = attrs.field(factory=_Dialer, eq=False)

    def with_header(self, name: str, value: str) -> Api:
        return attrs.evolve(self, headers={**self._headers, name: value})

    def probe(self) -> None:
        """Check that an HTTP server answers there. It need not admit this client to the admin API."""
        answer = self._exchange("GET", "groups?limit=0", TIMEOUT_S, None)
        if answer.status == 400 and not answer.object():
            raise self._stranger(answer)

    def get(self, path: str, *expected: str, **arguments: int) -> dict[str, Any]:
        """What is at `/admin/<path>`; an object with `expected` fields at least."""
        limit_s = TIMEOUT_S + arguments.get("interval_ms", 0) / 1000
        return self._ask("GET", f"{path}?{urlencode(arguments)}" if arguments else path, expected, limit_s)

    def whole(self, seconds: float = 0.0) -> dict[str, Any] | None:
        """The health of the host's whole cluster, and its load over `seconds` unless that is 0.

        None: its groups are placed by hand.
        """
        path = f"cluster/health?interval_ms={round(seconds * 1000)}"
        try:
            return self._ask("GET", path, ("verdict", "hosts", "worst"), seconds + OUTCOME_S)
        except NoCluster:
            return None

    def post(self, path: str, body: dict[str, Any], timeout_s: float) -> dict[str, Any]:
        """Have something changed. Fields that are None are left out."""
        given = {name: value for name, value in body.items() if value is not None}
        # The host's answer says more than our own timeout would.
        return self._ask("POST", path, (), timeout_s + TIMEOUT_S, {**given, "timeout_s": timeout_s})

    def post_for_cbor(self, path: str, body: dict[str, Any], timeout_s: float) -> bytes:
        answer = self._exchange("POST", path, timeout_s, body)
        if (answer.status, answer.kind) != (200, "application/cbor"):
            raise self._not_done(answer, path)
        return answer.body

    def status(self) -> dict[str, Any]:
        """The host and all of its groups."""
        return self._all("status", "address", "statistics", "groups", "next")

    def groups(self) -> list[dict[str, Any]]:
        """A row for each group of the host."""
        return list(self._all("groups", "groups", "next")["groups"])

    def group(self, group_id: int) -> dict[str, Any]:
        """One of them, with its members."""
        return self.get(f"groups/{group_id}", "id", "members", "version")

    def member(self, group_id: int, name: str) -> int:
        """The id of a member that the command line named. Raises: HostRefused when none has that address."""
        if name.isdecimal():
            return int(name)
        for member in self.get(f"groups/{group_id}/members", "members")["members"]:
            if member["address"] == name:
                return int(member["id"])
        raise HostRefused(f"group {group_id} has no member at {name}")

    def lines(self, path: str) -> Iterator[dict[str, Any]]:
        """The objects of a stream, as they come, until it ends."""
        try:
            with self._send("GET", path, None, STREAM_S, TIMEOUT_S) as response:
                answer = Answer(response.status, response.getheader("content-type", ""), b"")
                if answer.status != 200 or answer.kind != NDJSON:
                    raise self._not_done(attrs.evolve(answer, body=response.read()), path)
                rest = b""
                while data := response.read1():  # its lines would end as well where the host is lost
                    *lines, rest = (rest + data).split(b"\n")
                    yield from map(json.loads, lines)
        except TimeoutError:
            raise HostUnreachable(f"{self.place} stopped responding") from None
        except IncompleteRead:
            raise HostUnreachable(f"lost the connection to {self.place}") from None
        except (_NotConnected, OSError, HTTPException) as error:
            raise self._broken(error) from None

    def _all(self, path: str, *expected: str) -> dict[str, Any]:
        whole = self.get(path, *expected, limit=PAGE_GROUPS)
        following = whole.pop("next")
        while following is not None:
            page = self.get("groups", "groups", "next", after=following, limit=PAGE_GROUPS)
            whole["groups"] += page["groups"]
            following = page["next"]
        return whole

    def _ask(
        self, method: str, path: str, expected: tuple[str, ...], limit_s: float, given: object = None
    ) -> dict[str, Any]:
        answer = self._exchange(method, path, limit_s, given)
        body = answer.object()
        if answer.status >= 300 or not body.keys() >= set(expected) or not body:
            raise self._not_done(answer, path)
        return body

    def _exchange(self, method: str, path: str, limit_s: float, given: object) -> Answer:
        try:
            with self._send(method, path, given, limit_s) as response:
                kind = response.getheader("content-type", "no content type")
                return Answer(response.status, kind, response.read())
        except TimeoutError:
            raise HostUnreachable(
                f"{self.place} did not answer within {limit_s:g} s"
                + ("; the change may still have been applied" if method == "POST" else "")
            ) from None
        except (_NotConnected, OSError, HTTPException) as error:
            raise self._broken(error) from None

    @contextmanager
    def _send(
        self, method: str, path: str, given: object, limit_s: float, first_s: float | None = None
    ) -> Iterator[HTTPResponse]:
        """Send a request; the answer's head is there. Raises: _NotConnected, OSError, HTTPException.

        `limit_s`: how long nothing may come; `first_s`: the same until the head is there.
        """
        headers = {**self._headers, "Connection": "close"}
        body = None
        if given is not None:
            headers["Content-Type"], body = "application/json", json.dumps(given)
        try:
            connection = self._dialer.connect(self.place, self.tls)
        except OSError as error:
            raise _NotConnected from error
        sock = connection.sock
        sock.settimeout(limit_s if first_s is None else first_s)
        try:
            connection.request(method, f"/admin/{path}", body, headers)
            response = connection.getresponse()
            sock.settimeout(limit_s)
            yield response
        finally:
            connection.close()

    def _not_done(self, answer: Answer, path: str) -> MultiraftError:
        body = answer.object()
        if answer.status >= 400 and body.keys() >= {"error", "reason"}:
            return self._refused(body, path)
        return self._stranger(answer)

    def _broken(self, error: Exception) -> MultiraftError:
        refusal = why_mistrusted(error, self.tls) or _tls_refusal(error)
        if refusal is not None:
            return HostUnreachable(f"{self.place}: {refusal}")
        if isinstance(error.__cause__, TimeoutError):
            return HostUnreachable(f"{self.place} did not answer within {TIMEOUT_S:g} s")
        if isinstance(error.__cause__, socket.gaierror):
            name = self.place.rpartition(":")[0]
            return HostUnreachable(f"cannot resolve {name}: {error.__cause__.strerror}")
        if isinstance(error, _NotConnected):
            return HostUnreachable(
                f"cannot connect to {self.place}; check that a host is running with this http address"
            )
        return HostUnreachable(
            f"{self.place} is not a multiraft host, or closed the connection: "
            f"{str(error) or type(error).__name__}; {_WHICH_ADDRESS}"
        )

    def _stranger(self, answer: Answer) -> MultiraftError:
        if answer.status == 400 and b"HTTPS only" in answer.body:
            return HostUnreachable(f"{self.place} requires HTTPS: pass --cert, --key and --ca")
        return HostUnreachable(
            f"{self.place} is not a multiraft host (HTTP {answer.status}, {answer.kind}); {_WHICH_ADDRESS}"
        )

    def _refused(self, body: dict[str, Any], path: str) -> MultiraftError:
        name, reason = body["error"], str(body["reason"])
        if name == "GroupNotFound":
            _, separator, where = reason.partition(": ")
            return NotHere(f"group {body.get('group')} is not on the host at {self.place}{separator}{where}")
        if name in ("NoDirectory", "NoDatabase") or (name == "NotFound" and path.startswith("cluster")):
            return NoCluster(
                f"{self.place}: there is no directory group, because no host has joined with --join yet. "
                "Run `multiraft cluster init` to create one for a store, or use `multiraft status`"
            )
        if name in {"BadRequest", "ConfigError"}:
            field, _, rest = reason.partition(": ")
            return ConfigError(field, rest) if rest else ConfigError("request", reason)
        if name == "Unauthorized":
            reason += " (--token-file)"
        if name == "MemberRemoved":
            reason += "; `multiraft remove` deletes its remaining data on this host"
        if body.get("applied") == "maybe":
            reason += "; the change may still have been applied"
        return (Starting if name == "starting" else HostRefused)(f"{self.place}: {reason}")


_WHICH_ADDRESS: Final = "use the host's http address, not its listen address"


def _context(certificates: TlsConfig) -> ssl.SSLContext:
    """Raises: ConfigError, in the words of the command line."""
    from multiraft.transport.tls import load_tls  # imports trio, which plain HTTP does not need

    try:
        context = load_tls(certificates).client
    except ConfigError as error:
        raise ConfigError(error.field.replace("tls.", "--"), error.reason) from None
    context.set_alpn_protocols(["http/1.1"])  # hosts among themselves speak HTTP/2
    return context


def _tls_refusal(error: BaseException) -> str | None:
    """Why there is no TLS between us, in the words of the command line. None: TLS is not the reason."""
    seen: BaseException | None = error
    while seen is not None and not isinstance(seen, ssl.SSLError):
        seen = seen.__cause__ or seen.__context__
    if seen is None:
        return None
    if getattr(seen, "reason", None) in {"WRONG_VERSION_NUMBER", "HTTP_REQUEST"}:
        return "it does not speak TLS: omit https://, --cert, --key and --ca"
    from multiraft.transport.tls import why_refused

    told = why_refused(seen) or f"TLS failed: {seen}"
    for ours, theirs in (
        ("in its tls.ca", "in its http_tls.ca"),
        ("in tls.ca", "in --ca"),
        ("this host's certificate", "the certificate in --cert"),
    ):
        told = told.replace(ours, theirs)
    return told
