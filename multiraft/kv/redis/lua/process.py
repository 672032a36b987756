"""Runs one script after another, each in a new interpreter.

Standard input is a socket with length-prefixed messages. The host sends `[source]` for a syntax check,
or `[source, digest, resp3, KEYS, ARGV]`. This process sends `[resp3, words]` for each command and gets its
result, and finally sends the script's reply, encoded as RESP. Messages use `marshal`, because cbor2 can hang
when memory runs out.
"""

from __future__ import annotations

import marshal
import os
import random
import resource
import signal
import socket
from collections.abc import Callable
from functools import cache, partial
from hashlib import sha1
from io import BufferedRWPair
from pathlib import Path
from typing import Any, Final

from multiraft.runtime.heap import trim_heap

CPU_S_MAX: Final = 2
TRIM_AFTER_S: Final = 0.01
"""A script with less CPU time cannot have allocated much."""
ELAPSED_S_MAX: Final = 20
MEMORY_BYTES_MAX: Final = 256 << 20
HEADER_BYTES: Final = 4


def _no_attributes(*_: object) -> str:
    raise AttributeError("Python objects are not accessible")


@cache
def _limit_memory() -> bool:
    """Return whether the system enforces the limit. macOS refuses it, and so does a lower hard limit."""
    try:
        resource.setrlimit(resource.RLIMIT_DATA, (MEMORY_BYTES_MAX, MEMORY_BYTES_MAX))
    except (ValueError, OSError):
        return False
    return True


def _interpreter() -> Any:
    from lupa import lua51

    return lua51.LuaRuntime(
        encoding=None,
        register_eval=False,
        register_builtins=False,
        unpack_returned_tuples=True,
        attribute_filter=_no_attributes,
        max_memory=None if _limit_memory() else MEMORY_BYTES_MAX,
    )


@cache
def _bytecode(name: bytes) -> Any:
    source = Path(__file__).with_name(f"{name.decode()}.lua").read_bytes()
    return _interpreter().execute(b"return string.dump(assert(loadstring(...)))", source, b"=" + name)


def _sha1(text: bytes) -> list[object]:
    return [sha1(text, usedforsecurity=False).hexdigest().encode()]


def _command(host: BufferedRWPair, resp3: bool, words: Any) -> list[object]:
    _send(host, [resp3, [*words.values()]])
    return [_receive(host)]


def _evaluate(host: BufferedRWPair, request: list[Any]) -> Any:
    try:
        lua = _interpreter()
        from multiraft.kv.redis.lua.libraries import FUNCTIONS
    except ImportError:
        return b"-ERR scripts need Lua on the hosts: install multiraft[scripts] there\r\n"
    functions: dict[bytes, Callable[..., list[object]]] = {
        b"command": partial(_command, host),
        b"sha1": _sha1,
        b"bytecode": lambda name: [_bytecode(name)],
        **FUNCTIONS,
    }

    def to_lua(value: object) -> object:
        return lua.table_from(value, recursive=True) if isinstance(value, (list, dict)) else value

    def call(name: bytes, *args: object) -> tuple[object, ...]:
        """Errors are returned as text, so that no Python object reaches a script."""
        try:
            return True, *map(to_lua, functions[name](*args))
        except (MemoryError, EOFError, OSError):
            os._exit(1)  # otherwise the script could catch it and continue
        except Exception as error:
            return False, str(error).encode(errors="replace")

    try:
        return lua.execute(_bytecode(b"environment"), call, random.getrandbits(31), *map(to_lua, request))
    finally:
        lua = None  # ends the cycle through `call`; Python's collector does not see how large it is


def _send(host: BufferedRWPair, message: Any) -> None:
    data = marshal.dumps(message)
    host.write(len(data).to_bytes(HEADER_BYTES) + data)
    host.flush()


def _receive(host: BufferedRWPair) -> Any:
    size = int.from_bytes(host.read(HEADER_BYTES))
    if len(data := host.read(size)) < max(size, 1):
        raise EOFError
    return marshal.loads(data)


def main() -> None:
    _limit_memory()
    sock = socket.socket(fileno=0)
    sock.setblocking(True)
    host = sock.makefile("rwb")
    try:
        while True:
            request = _receive(host)
            signal.setitimer(signal.ITIMER_PROF, CPU_S_MAX)  # either signal kills the process
            signal.alarm(ELAPSED_S_MAX)
            if (reply := _evaluate(host, request)) is None:
                return
            signal.alarm(0)
            _send(host, reply)
            del request, reply
            if CPU_S_MAX - signal.setitimer(signal.ITIMER_PROF, 0)[0] > TRIM_AFTER_S:
                trim_heap()
    except (EOFError, MemoryError, OSError):
        os._exit(0)


if __name__ == "__main__":
    main()
