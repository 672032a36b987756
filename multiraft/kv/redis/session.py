"""One client of the Redis port: its commands in, its replies out, in their order. Without a socket.

Commands run at the same time where this client's replies cannot tell: on keys of different groups, and
several reads or several writes in one group. A read waits for the client's own writes in that group, and a
write for its reads. Plain SETs share entries (together.py). Commands about all keys wait for everything
before them, and everything after waits for them. Then `take` returns False, and `wake` is called when it is
worth trying again.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable, Hashable, Sequence
from typing import Any, Final, Protocol

import attrs

from multiraft.errors import MultiraftError
from multiraft.kv.commands import KEY_BYTES_MAX, Operation, check_key, encode_operations
from multiraft.kv.redis.about import About
from multiraft.kv.redis.limits import (
    CLIENT_REPLY_BYTES_HIGH,
    COMMAND_BYTES_MAX,
    COMMAND_WORDS_MAX,
    GUARANTEED_BYTES,
    IN_FLIGHT_MAX,
    TOTAL_REPLY_BYTES_HIGH,
    VALUE_WRITES_IN_FLIGHT_MAX,
    WINDOW_BYTES,
    WORD_OVERHEAD_BYTES,
    Buffered,
)
from multiraft.kv.redis.listing import FLUSHES, LISTINGS
from multiraft.kv.redis.replies import Found, Joined, Only, Part, Reply, WrittenPart, replies_of
from multiraft.kv.redis.scripts import SCRIPTS
from multiraft.kv.redis.table import COMMANDS, Command, Plan, refusal_in
from multiraft.kv.redis.together import Gathered, Together
from multiraft.kv.redis.wire import OK, Raw, encode, error, null_array
from multiraft.kv.redis.words import Words, Wrong
from multiraft.kv.store import Store

QUEUED_MAX: Final = 10_000
"""Commands in one transaction."""
WATCHED_MAX: Final = 1_000

OTHER_GROUP: Final = (
    "CROSSSLOT the keys of a transaction must lie in one group; keys with a common beginning mostly do. "
    "Without WATCH it may have others if the host has redis_split_transactions"
)
WRONG_NAME: Final = "ERR Client names cannot contain spaces, newlines or special characters."


class Server(Protocol):
    """What clients share."""

    store: Store
    gathered: Gathered
    """Plain SETs of this turn. Whoever calls `Session.take` submits them before it waits for anything."""
    about: About
    buffered: Buffered
    password: str | None
    split_transactions: bool
    """Those over several groups are done group by group."""
    tick: int
    """A count of seconds, for replies that take too long."""

    def not_ready(self) -> str | None:
        """Why no key can be served just now; None: it can."""

    def start(self, job: Callable[[], Awaitable[None]]) -> None:
        """Run `job` in a task."""


def _is_name(name: bytes) -> bool:
    return all(33 <= each <= 126 for each in name)


def _returns_value(name: bytes, words: Words) -> bool:
    """Whether a write replies with a stored value."""
    return name.startswith(b"GET") or (name == b"SET" and b"GET" in map(bytes.upper, words[2:]))


def _nobody() -> None:
    """The client has gone."""


class Session:
    """See the head of this file.

    Args:
        server: What clients share.
        number: CLIENT ID.
    """

    def __init__(self, server: Server, number: int) -> None:
        self.server = server
        self.number = number
        self.wake: Callable[[], None] = _nobody
        """Called when replies are ready, or a command may go on that had to wait."""
        self.resp3 = False
        self.name = b""
        self.closing = False
        """QUIT was said: nothing more is read, and the connection ends behind the last reply."""
        self.replies: deque[Reply | bytes] = deque()
        self.open = 0
        """Replies that are still to come."""
        self.total = server.buffered
        self.reply_bytes = 0
        """In `replies` and in the connection's send buffer."""
        self._expected_bytes = WINDOW_BYTES // 32
        """The size of the next reply: a decaying maximum of the previous ones."""
        self.deferred: set[Reply] = set()
        """Reads whose results did not fit. They count as open, so later writes still wait for them."""
        self._repeating: Reply | None = None
        self.queued_bytes = 0
        self._queued_words = 0
        self._under_way: dict[Hashable, bool | Together | WrittenPart] = {}
        """Places where something of this client is under way, and whether it writes. SETs that share an
        entry, and other writes of several keys, let nothing else begin there."""
        self._alone = False
        """A command about all keys is under way."""
        self._ranges = server.store.ranges
        """By which places were told apart."""
        self.allowed = server.password is None
        self._queued: list[tuple[Command | None, Words]] | None = None
        self._spoiled = False
        self._watched: dict[bytes, int] = {}
        self._watching = False
        """A WATCH is under way."""

    # --- replies ------------------------------------------------------------------------------

    def begin(self, reply: Reply) -> None:
        self.replies.append(reply)
        self.open += 1

    def charge(self, size: int) -> None:
        self.reply_bytes += size
        self.total.replies += size

    def has_capacity(self) -> bool:
        """Whether another command may start."""
        if self.deferred or len(self.replies) >= IN_FLIGHT_MAX:
            return False
        window = WINDOW_BYTES if self.total.replies <= TOTAL_REPLY_BYTES_HIGH else GUARANTEED_BYTES
        return self.reply_bytes + self.open * self._expected_bytes <= window

    def defers(self, reply: Reply, size: int) -> bool:
        """Defer a read if its result of `size` bytes cannot be kept now; return whether it was deferred."""
        if reply is self._repeating:
            # This client's other replies cannot be sent before this one, so they must not hold it back.
            self._repeating = None
            fits = self.total.replies - self.reply_bytes <= TOTAL_REPLY_BYTES_HIGH
        elif self.deferred:
            fits = False
        elif self.total.replies > TOTAL_REPLY_BYTES_HIGH:
            fits = self.reply_bytes + size <= GUARANTEED_BYTES
        else:
            fits = self.reply_bytes <= CLIENT_REPLY_BYTES_HIGH
        if fits or not self.replies:
            return False
        # Later reads are repeated too, or they would show an older state than this one.
        for later in reversed(self.replies):
            if later is reply:
                break
            if isinstance(later, Reply) and later.read is not None and later.data is not None:
                self.charge(-len(later.data))
                self.open += 1
                self.deferred.add(later)
                later.data = None
        self.deferred.add(reply)
        self.wake()
        return True

    def repeat_deferred(self) -> None:
        """Repeat the oldest deferred read if it is next in line. Call when all earlier replies are sent."""
        reply = self.replies[0]
        if not isinstance(reply, Reply) or reply not in self.deferred or reply is self._repeating:
            return
        self._repeating = reply
        for each in self.deferred:
            each.since = self.server.tick
        read = reply.read
        assert read is not None
        if isinstance(read, bytes):
            self.submit((("get", read),), False, reply)
        elif read.several:
            self._submit_parts(read, self._by_place(read), reply)
        else:
            self.submit(read.operations, False, reply)

    def ended(self, reply: Reply, size: int) -> None:
        self.reply_bytes += size
        self.total.replies += size
        decayed = self._expected_bytes * 7 >> 3
        self._expected_bytes = max(decayed, size)
        if self.deferred:
            self.deferred.discard(reply)
            if reply is self._repeating:
                self._repeating = None
        self.open -= 1
        if not self.open:
            self._under_way.clear()
            self._alone = False
        self.wake()

    def answer(self, data: bytes) -> None:
        self.replies.append(data)
        self.charge(len(data))

    def say(self, value: object) -> None:
        self.answer(encode(value, self.resp3))

    def refuse(self, text: str) -> None:
        self.answer(error(text))

    def ready(self) -> bytes:
        """Take the replies that can leave."""
        parts: list[bytes] = []
        replies = self.replies
        while replies:
            first = replies[0]
            data = first if type(first) is bytes else first.data  # type: ignore[union-attr]
            if data is None:
                break
            parts.append(data)
            replies.popleft()
        self.server.about.replies += len(parts)
        ready = b"".join(parts)
        self.charge(-len(ready))
        return ready

    def expire(self, before: int) -> None:
        """Give up on replies that were begun before `before`: what they are about goes on all the same."""
        while self.replies:
            late = next(
                (each for each in self.replies if isinstance(each, Reply) and each.data is None), None
            )
            if late is None or late.since >= before:
                return
            late.fail(TimeoutError("no outcome was heard in time"))

    def left(self) -> None:
        """The client has gone."""
        self.wake = _nobody
        self.closing = True
        self.replies.clear()
        self.deferred.clear()
        self._queued = self._repeating = None
        self.charge(-self.reply_bytes)
        self.total = Buffered()  # late results are dropped, so they must not count

    # --- commands -----------------------------------------------------------------------------

    def take(self, words: Words) -> bool:
        """Begin a command. False: it has to wait for what is under way; try again with the same."""
        if self._alone:
            return False
        if self.server.store.ranges is not self._ranges:
            if self.open:
                return False  # what is under way was sent elsewhere, and must not be overtaken
            self._ranges = self.server.store.ranges
        name = words[0].upper()
        if self.allowed and self._queued is None:
            if name == b"SET" and len(words) == 3:
                return self._set(words[1], words[2])
            if name == b"GET" and len(words) == 2:
                return self._get(words)
            command = COMMANDS.get(name)
            if command is not None:
                return self._operate(name, command, words[1:])
        return self._other(name, words)

    def _set(self, key: bytes, value: bytes) -> bool:
        place = self.server.store.place(key)
        gathered = self.server.gathered
        gathered.make_room(place, len(key) + len(value))
        if self._under_way.get(place, True) is not True:
            return False
        try:
            check_key(key)
        except ValueError as wrong:
            self.refuse(f"ERR {wrong}")
            return True
        if (reason := self.server.not_ready()) is not None:
            self.refuse(f"LOADING {reason}")
            return True
        self._under_way[place] = True
        gathered.add(place, self, key, value)
        return True

    def begin_together(self, place: Hashable, entry: Together | WrittenPart) -> None:
        self._under_way[place] = entry

    def end_together(self, place: Hashable, entry: Together | WrittenPart) -> None:
        if self._under_way.get(place) is entry:  # else this client did not wait for it any more
            self._under_way[place] = True

    def _get(self, words: Words) -> bool:
        key = words[1]
        store = self.server.store
        place = store.place(key)
        if self._under_way.get(place, False) is not False:
            return False
        if not 0 < len(key) <= KEY_BYTES_MAX or self.server.not_ready() is not None:
            return self._operate(b"GET", COMMANDS[b"GET"], words[1:])  # which says so
        self._under_way[place] = False
        reply = Found(self, bytes, False)
        reply.read = key
        try:
            store.read(key, (("get", key),), reply)
        except MultiraftError as trouble:
            reply.fail(trouble)
        return True

    def _operate(self, name: bytes, command: Command, words: Words) -> bool:
        plan = self._plan(name, command, words)
        if isinstance(plan, str):
            self.refuse(plan)
        elif (reason := self.server.not_ready()) is not None:
            self.refuse(f"LOADING {reason}")
        elif self.open >= VALUE_WRITES_IN_FLIGHT_MAX and plan.write and _returns_value(name, words):
            return False
        else:
            return self.carry_out(plan)
        return True

    def _plan(self, name: bytes, command: Command, words: Words) -> Plan | str:
        """What to do, or what is wrong."""
        if len(words) < command.least or (command.most is not None and len(words) > command.most):
            return f"ERR wrong number of arguments for '{name.decode().lower()}' command"
        try:
            return command.plan(words, self.server.store.now_ms())
        except Wrong as wrong:
            return str(wrong)
        except ValueError as wrong:
            return f"ERR {wrong}"

    def carry_out(self, plan: Plan) -> bool:
        """As `take`."""
        store, write = self.server.store, plan.write
        if plan.pairs:
            return self._set_all(plan)
        if write:
            self.server.gathered.submit()  # SETs of this client came first
            crowded = store.crowded
            if crowded and self.open and any(store.place(each[1]) in crowded for each in plan.operations):
                return False
        if not plan.several:
            place = store.place(plan.operations[0][1])
            if self._under_way.setdefault(place, write) is not write:
                return False
            reply: Reply = Only(self, plan.shape, write)
            reply.read = None if write else plan
            self.submit(plan.operations, write, reply)
            return True
        by_place = self._by_place(plan)
        if any(self._under_way.get(place, write) is not write for place in by_place):
            return False
        self._under_way.update(dict.fromkeys(by_place, write))
        reply = Reply(self, plan.shape, write)
        reply.read = None if write else plan
        self._submit_parts(plan, by_place, reply)
        return True

    def _by_place(self, plan: Plan) -> dict[Hashable, list[int]]:
        by_place: dict[Hashable, list[int]] = {}
        for number, operation in enumerate(plan.operations):
            by_place.setdefault(self.server.store.place(operation[1]), []).append(number)
        return by_place

    def _submit_parts(self, plan: Plan, by_place: dict[Hashable, list[int]], reply: Reply) -> None:
        write = plan.write
        joined = Joined(reply, len(plan.operations), len(by_place))
        for place, numbers in by_place.items():
            operations = [plan.operations[number] for number in numbers]
            part = Part(joined, numbers)
            if write and len(numbers) > 1:
                part = WrittenPart(joined, numbers, self, place, operations)
                self.begin_together(place, part)
            self.submit(operations, write, part)

    def _set_all(self, plan: Plan) -> bool:
        """MSET: plain SETs with one reply. As `take`."""
        store, gathered = self.server.store, self.server.gathered
        by_place: dict[Hashable, list[tuple[bytes, bytes]]] = {}
        for pair in plan.pairs:
            by_place.setdefault(store.place(pair[0]), []).append(pair)
        for place, pairs in by_place.items():
            gathered.make_room(place, sum([len(key) + len(value) for key, value in pairs]))
        if any(self._under_way.get(place, True) is not True for place in by_place):
            return False
        self._under_way.update(dict.fromkeys(by_place, True))
        part = Part(Joined(Reply(self, plan.shape, True), 0, len(plan.pairs)), ())
        for place, pairs in by_place.items():
            gathered.add_all(place, self, pairs, part)
        return True

    def submit(self, operations: Sequence[Operation], write: bool, waiter: Part | Reply) -> None:
        """Operations on keys of one place."""
        store, key = self.server.store, operations[0][1]
        try:
            if write:
                store.submit(key, encode_operations(store.now_ms(), operations), waiter)
            else:
                store.read(key, operations, waiter)
        except MultiraftError as trouble:
            waiter.fail(trouble)

    # --- the others ---------------------------------------------------------------------------

    def _other(self, name: bytes, words: Words) -> bool:
        if not self.allowed and name not in {b"AUTH", b"HELLO", b"QUIT"}:
            self.refuse("NOAUTH Authentication required.")
            return True
        if self._queued is not None and name not in {b"EXEC", b"DISCARD", b"MULTI", b"WATCH", b"QUIT"}:
            self._queue(name, words)
            return True
        own = _OWN.get(name)
        if own is not None:
            least, most, method = own
            if not least <= len(words) - 1 <= most:
                self._wrong_arguments(name)
                return True
            return method(self, words[1:]) is not False
        if name in _JOBS:
            return self._run_alone(name, words[1:])
        self.answer(self._about(name, words))
        return True

    def _about(self, name: bytes, words: Words) -> bytes:
        """The reply of a command that is about no key."""
        try:
            return encode(self.server.about.answer(name, words, self.number), self.resp3)
        except Wrong as wrong:
            return error(str(wrong))

    def _wrong_arguments(self, name: bytes) -> None:
        self._spoiled = True  # the transaction, if there is one: EXEC must not do a part of what was meant
        self.refuse(f"ERR wrong number of arguments for '{name.decode().lower()}' command")

    def _run_alone(self, name: bytes, words: Words) -> bool:
        """Commands that take several steps, which are not of one moment."""
        if self.open:
            return False
        if (reason := self.server.not_ready()) is not None:
            self.refuse(f"LOADING {reason}")
            return True
        try:
            job = _JOBS[name](words)
        except Wrong as wrong:
            self.refuse(str(wrong))
            return True
        reply = Reply(self, lambda value: value, name in FLUSHES or name in SCRIPTS)
        self._alone = True

        async def run() -> None:
            try:
                reply.resolve(await job(self.server.store))
            except MultiraftError as trouble:
                reply.fail(trouble)

        self.server.start(run)
        return True

    def _auth(self, words: Words) -> None:
        user, password = words if len(words) == 2 else (b"default", words[0])
        if self.server.password is None and len(words) == 1:
            self.refuse(
                "ERR AUTH <password> called without any password configured for the default user. "
                "Are you sure your configuration is correct?"
            )
        elif self._log_in(user, password):
            self.answer(OK)

    def _log_in(self, user: bytes, password: bytes) -> bool:
        if self.server.about.lets_in(user, password):
            self.allowed = True
            return True
        self.refuse("WRONGPASS invalid username-password pair or user is disabled.")
        return False

    def _hello(self, words: Words) -> bool:
        if self.open:
            return False  # what was asked before is answered in the version of that time
        self._say_hello(words)
        return True

    def _say_hello(self, words: Words) -> None:
        version, *options = words or (b"3" if self.resp3 else b"2",)
        if version not in {b"2", b"3"}:
            known = version.isdigit()
            self.refuse(
                "NOPROTO unsupported protocol version"
                if known
                else "ERR Protocol version is not an integer or out of range"
            )
            return
        name = self.name
        while options:
            match [options[0].upper(), *options[1:]]:
                case [b"AUTH", user, password, *options]:
                    if not self._log_in(user, password):
                        return
                case [b"SETNAME", name, *options] if not _is_name(name):
                    self.refuse(WRONG_NAME)
                    return
                case [b"SETNAME", name, *options]:
                    pass
                case _:
                    self.refuse(f"ERR Syntax error in HELLO option '{options[0].decode(errors='replace')}'")
                    return
        if not self.allowed:
            self.refuse(
                "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO "
                "<proto> AUTH <user> <pass> option can be used to authenticate the client and select the "
                "RESP protocol version at the same time"
            )
            return
        self.resp3, self.name = version == b"3", name
        self.say(self.server.about.hello(self.number, int(version)))

    def _quit(self, _: Words) -> None:
        self.closing = True
        self.answer(OK)

    def _client(self, words: Words) -> None:
        match [words[0].upper(), *words[1:]]:
            case [b"ID"]:
                self.say(self.number)
            case [b"GETNAME"]:
                self.say(self.name or None)
            case [b"SETNAME", name]:
                if _is_name(name):
                    self.name = name
                    self.answer(OK)
                else:
                    self.refuse(WRONG_NAME)
            case [b"SETINFO", attribute, _] if attribute.upper() in {b"LIB-NAME", b"LIB-VER"}:
                self.answer(OK)
            case _:
                what = words[0].decode(errors="replace")
                self.refuse(
                    f"ERR unknown subcommand or wrong number of arguments for '{what}'. "
                    "CLIENT has ID, GETNAME, SETNAME and SETINFO here"
                )

    # --- transactions -------------------------------------------------------------------------

    def _multi(self, _: Words) -> bool:
        if self._watching:
            if self.open:
                return False
            self._watching = False  # it failed
        if self._queued is not None:
            self.refuse("ERR MULTI calls can not be nested")
        else:
            self._queued, self._spoiled = [], False
            self.answer(OK)
        return True

    def _queue(self, name: bytes, words: Words) -> None:
        assert self._queued is not None
        trouble: str | None = None
        command = COMMANDS.get(name)
        if command is not None:
            plan = self._plan(name, command, words[1:])
            split = self.server.split_transactions and not self._watched
            keys = [] if split or isinstance(plan, str) else [each[1] for each in plan.operations]
            if keys and not self._in_one_place(keys):
                trouble = OTHER_GROUP
            elif isinstance(plan, str) and "wrong number of arguments" in plan:
                trouble = plan
        elif name in _JOBS or name in _OWN:
            trouble = f"ERR {name.decode()} is not possible in a transaction"
        else:
            trouble = self.server.about.malformed(name, words)
        size = self.queued_bytes + sum(map(len, words)) + WORD_OVERHEAD_BYTES * len(words)
        if size > COMMAND_BYTES_MAX or self._queued_words + len(words) > COMMAND_WORDS_MAX:
            trouble = (
                f"ERR a transaction is limited to {COMMAND_BYTES_MAX >> 20} MiB and {COMMAND_WORDS_MAX} words"
            )
        if len(self._queued) >= QUEUED_MAX:
            trouble = f"ERR a transaction has {QUEUED_MAX} commands at most"
        if trouble is None:
            self._queued.append((command, words))
            self.queued_bytes = size
            self._queued_words += len(words)
            self.answer(b"+QUEUED\r\n")
        else:
            self._spoiled = True
            self.refuse(trouble)

    def _in_one_place(self, keys: Sequence[bytes]) -> bool:
        """Whether the transaction's keys still lie in one place with these."""
        place = self.server.store.place
        places = {place(key) for key in (*keys, *self._watched)}
        for command, words in self._queued or ():
            plan = None if command is None else self._plan(words[0], command, words[1:])
            if isinstance(plan, Plan):
                places.add(place(plan.operations[0][1]))
                break  # those before agree with it
        return len(places) <= 1

    def _discard(self, _: Words) -> None:
        if self._queued is None:
            self.refuse("ERR DISCARD without MULTI")
            return
        self._end_transaction()
        self.answer(OK)

    def _end_transaction(self) -> None:
        self._queued, self.queued_bytes, self._queued_words = None, 0, 0
        self._watched.clear()

    def _watch(self, words: Words) -> bool:
        if self._queued is not None:
            self.refuse("ERR WATCH inside MULTI is not allowed")
            return True
        if self.open:
            return False
        if not self._in_one_place(words):
            self.refuse(OTHER_GROUP)
            return True
        if len(self._watched) + len(words) > WATCHED_MAX:
            self.refuse(f"ERR {WATCHED_MAX} keys can be watched at most")
            return True

        self._watching = True

        def watch(versions: list[int]) -> object:
            self._watching = False
            if (refused := refusal_in(versions)) is not None:
                return refused
            for key, version in zip(words, versions, strict=True):
                self._watched.setdefault(key, version)
            return "OK"

        return self._operate(b"WATCH", attrs.evolve(_WATCHING, plan=_versions(watch)), words)

    def _unwatch(self, _: Words) -> bool:
        if self.open:
            return False
        self._watched.clear()
        self.answer(OK)
        return True

    def _exec(self, _: Words) -> bool:
        if self._queued is None:
            self.refuse("ERR EXEC without MULTI")
            return True
        if self.open:
            return False
        queued = self._queued
        watched = [each for pair in self._watched.items() for each in pair]
        self._end_transaction()
        if self._spoiled:
            self.refuse("EXECABORT Transaction discarded because of previous errors.")
        elif (reason := self.server.not_ready()) is not None:
            self.refuse(f"LOADING {reason}")
        else:
            self._run_transaction(queued, watched)
        return True

    def _run_transaction(self, queued: list[tuple[Command | None, Words]], watched: list[Any]) -> None:
        plans: list[Plan | bytes] = []
        for command, words in queued:
            if command is None:
                plans.append(self._about(words[0].upper(), words))
                continue
            plan = self._plan(words[0], command, words[1:])
            plans.append(error(plan) if isinstance(plan, str) else plan)
        operations = [each for plan in plans if isinstance(plan, Plan) for each in plan.operations]
        if not operations and watched:
            operations = [["version", watched[0]]]  # if only to learn whether it changed
        resp3 = self.resp3

        def shape(results: list[object] | None) -> object:
            return Raw(null_array(resp3)) if results is None else replies_of(plans, results)

        if not operations:
            Reply(self, shape, False).resolve([])
            return
        if self.server.split_transactions and not watched:
            self.carry_out(Plan(operations, shape, several=True))
            return
        reply = Reply(self, shape, True)
        self._alone = True
        key = operations[0][1]
        try:
            self.server.store.submit(
                key, encode_operations(self.server.store.now_ms(), operations, watched), reply
            )
        except MultiraftError as trouble:
            reply.fail(trouble)


def _versions(shape: Callable[[list[int]], object]) -> Callable[[Words, int], Plan]:
    return lambda words, _: Plan([["version", key] for key in words], shape, write=False, several=True)


_WATCHING: Final = Command(_versions(list), 1, None, False)
_JOBS: Final = LISTINGS | SCRIPTS
_ANY: Final = 1 << 20
_OWN: Final[dict[bytes, tuple[int, int, Callable[[Session, Words], bool | None]]]] = {
    b"AUTH": (1, 2, Session._auth),
    b"HELLO": (0, _ANY, Session._hello),
    b"QUIT": (0, _ANY, Session._quit),
    b"CLIENT": (1, _ANY, Session._client),
    b"MULTI": (0, 0, Session._multi),
    b"EXEC": (0, 0, Session._exec),
    b"DISCARD": (0, 0, Session._discard),
    b"WATCH": (1, _ANY, Session._watch),
    b"UNWATCH": (0, 0, Session._unwatch),
}
"""Commands about the connection: how many words may come behind the name, and what answers."""
