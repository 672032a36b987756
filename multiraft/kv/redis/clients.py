"""Commands about connections: AUTH, HELLO and CLIENT. Each returns its reply or raises `Wrong`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from multiraft.kv.redis.commands.reply import NULL_ARRAY, Reply
from multiraft.kv.redis.pubsub import KINDS
from multiraft.kv.redis.wire import Text
from multiraft.kv.redis.words import SYNTAX, Words, Wrong, choice, number
from multiraft.ranges import Refused

if TYPE_CHECKING:
    from multiraft.kv.redis.session import Session


def _auth(session: Session, words: Words) -> Reply:
    if len(words) > 3:
        raise Wrong(SYNTAX)
    if session.server.password is None and not session.server.tokens.roles and len(words) == 2:
        raise Wrong(
            "ERR AUTH <password> called without any password configured for the default user. "
            "Are you sure your configuration is correct?"
        )
    _log_in(session, words[1] if len(words) == 3 else b"default", words[-1])
    return "OK"


def _log_in(session: Session, user: bytes, password: bytes) -> None:
    session.login.check(user, password)
    session.allowed = True


def _checked_name(name: bytes) -> bytes:
    if len(name) > 1024:
        raise Wrong("ERR Client names are limited to 1024 bytes")
    if not all(33 <= each <= 126 for each in name):
        raise Wrong("ERR Client names cannot contain spaces, newlines or special characters.")
    return name


def _hello(session: Session, words: Words) -> Reply:
    version, *options = words[1:] or (b"3" if session.resp3 else b"2",)
    if number(version, "ERR Protocol version is not an integer or out of range") not in {2, 3}:
        raise Wrong("NOPROTO unsupported protocol version")
    name = session.name
    while options:
        match [options[0].upper(), *options[1:]]:
            case [b"AUTH", user, password, *options]:
                _log_in(session, user, password)
            case [b"SETNAME", name, *options]:
                _checked_name(name)
            case _:
                raise Wrong(f"ERR Syntax error in HELLO option '{options[0].decode(errors='replace')}'")
    if not session.allowed:
        raise Wrong(
            "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO "
            "<proto> AUTH <user> <pass> option can be used to authenticate the client and select the "
            "RESP protocol version at the same time"
        )
    session.resp3, session.name = version == b"3", name
    return session.server.about.hello(session.number, int(version))


def _client(session: Session, words: Words) -> Reply:
    match words[1].upper():
        case b"ID":
            return session.number
        case b"GETNAME":
            return session.name or None
        case b"INFO":
            return Text(_describe(session))
        case b"LIST":
            return Text("".join(map(_describe, session.server.sessions.values())))
        case b"UNBLOCK":
            return _unblock(session, words[2:])
        case b"SETNAME":
            session.name = _checked_name(words[2])
        case b"SETINFO" if words[2].upper() not in {b"LIB-NAME", b"LIB-VER"}:
            raise Wrong("ERR CLIENT SETINFO accepts LIB-NAME and LIB-VER")
    return "OK"


def _unblock(session: Session, words: Words) -> int:
    reply = choice(
        b" ".join(words[1:] or [b"TIMEOUT"]),
        {b"TIMEOUT": NULL_ARRAY, b"ERROR": Refused("UNBLOCKED client unblocked via CLIENT UNBLOCK")},
        "ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR",
    )
    other = session.server.sessions.get(number(words[0]))
    if other is None or other.blocked is None or other.blocked.over.is_set():
        return 0
    other.blocked.unblock(reply)
    return 1


def _describe(session: Session) -> str:
    flags = "b" if session.blocked else "P" if session.subscription_bytes else "N"
    counts = " ".join(f"{kind.decode()}sub={len(session.subscriptions.get(kind, ()))}" for kind in KINDS)
    return (
        f"id={session.number} addr={session.address} name={session.name.decode()} flags={flags} db=0 "
        f"{counts} omem={session.reply_bytes} user=default resp={2 + session.resp3}\n"
    )


HANDLERS: Final = {b"AUTH": _auth, b"HELLO": _hello, b"CLIENT": _client}
