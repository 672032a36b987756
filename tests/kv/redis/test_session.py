"""A client's commands and replies, with a store whose outcomes the test decides."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Hashable, Sequence
from contextlib import AbstractContextManager, nullcontext

import pytest

from multiraft.errors import MultiraftError, NoLeader, OutcomeUnknown, ProposalDropped, ProposalTooLarge
from multiraft.groups.budget import GROUP_LIMIT_REASON
from multiraft.kv.commands import TWO_GROUPS, Moved, Operation, Operations, Refused, decode
from multiraft.kv.redis.about import About
from multiraft.kv.redis.limits import CLIENT_REPLY_BYTES_HIGH, Buffered
from multiraft.kv.redis.session import Session
from multiraft.kv.redis.together import ENTRY_BYTES, Gathered
from multiraft.kv.store import Store, Waiter


class Outcomes:
    """A `Store` of one group for each first byte; it keeps what waits."""

    def __init__(self) -> None:
        self.waiting: list[Waiter] = []
        self.commands: list[bytes] = []
        self.again: list[bytes] = []
        self.ranges: object = None
        self.crowded: Collection[Hashable] = ()

    def now_ms(self) -> int:
        return 1_800_000_000_000

    def place(self, key: bytes) -> int:
        return key[0]

    def turn(self) -> AbstractContextManager[None]:
        return nullcontext()

    def submit(self, key: bytes, command: bytes, waiter: Waiter) -> None:  # noqa: ARG002 - nothing is stored
        self.commands.append(command)
        self.waiting.append(waiter)

    async def propose(self, key: bytes, command: bytes) -> object:
        raise NotImplementedError

    def moved(self, moved: Moved, waiter: Waiter) -> None:
        self.again.append(moved.command)
        self.waiting.append(waiter)

    def in_order(self, keys: Collection[bytes], call: Callable[[], None]) -> None:  # noqa: ARG002
        call()

    def read(self, key: bytes, operations: Sequence[Operation], waiter: Waiter) -> None:  # noqa: ARG002
        self.waiting.append(waiter)

    async def names(
        self, start: int, count: int | None, wanted: Callable[[bytes], object], kind: int | None = None
    ) -> tuple[int, list[bytes]]:
        raise NotImplementedError

    async def count(self) -> int:
        raise NotImplementedError

    async def clear(self) -> None:
        raise NotImplementedError


class Server:
    def __init__(self) -> None:
        self.store: Store = Outcomes()
        self.gathered = Gathered(self.store)
        self.about = About(6379, None, self.store.now_ms)
        self.password: str | None = None
        self.tick = 0
        self.buffered = Buffered()
        self.split_transactions = False

    def not_ready(self) -> str | None:
        return None

    def start(self, job: Callable[[], Awaitable[None]]) -> None:
        raise NotImplementedError


def words(text: str) -> list[bytes]:
    return text.encode().split()


def begun(*commands: str) -> tuple[Session, list[Waiter]]:
    session = Session(Server(), 1)
    for command in commands:
        assert session.take(words(command))
    session.server.gathered.submit()
    store = session.server.store
    assert isinstance(store, Outcomes)
    return session, store.waiting


def test_a_write_whose_key_has_gone_elsewhere_is_answered_from_there() -> None:
    session, waiting = begun("SET a 1", "INCR b", "MSET c 1 d 2")
    store = session.server.store
    assert isinstance(store, Outcomes)
    for number, waiter in enumerate([*waiting]):
        waiter.resolve(Moved(b"%d" % number, 1))
    assert store.again == [b"0", b"1", b"2", b"3"]
    assert session.ready() == b""
    for waiter, value in zip(waiting[4:], (7, [5], [None], [None]), strict=True):
        waiter.resolve(value)
    assert session.ready() == b"+OK\r\n:5\r\n+OK\r\n"


def test_nothing_overtakes_what_went_to_other_places() -> None:
    """Places are compared to see what may go on beside what; those of before say nothing of those of now."""
    session, waiting = begun("SET a 1")
    store = session.server.store
    assert isinstance(store, Outcomes)
    store.ranges = "others"
    assert not session.take(words("GET b"))
    waiting[0].resolve(7)
    assert session.take(words("GET b"))


def test_sets_that_come_at_once_share_an_entry_in_each_group() -> None:
    session, waiting = begun("SET a1 x", "SET b y", "SET a2 z", "SET a1 w")
    store = session.server.store
    assert isinstance(store, Outcomes)
    assert [*map(decode, store.commands)] == [[(b"a1", b"x"), (b"a2", b"z"), (b"a1", b"w")], ((b"b", b"y"),)]
    assert not session.take(words("SET a2 v")), "it may have to wait for these to go one by one"
    assert not session.take(words("INCR a2"))
    assert not session.take(words("GET a2"))
    waiting[0].resolve(7)
    assert session.ready() == b"+OK\r\n"
    assert session.take(words("INCR a2"))
    waiting[1].resolve(8)
    assert session.ready() == b"+OK\r\n" * 3


def test_sets_of_several_clients_share_an_entry() -> None:
    """And each hears of its own."""
    first, waiting = begun()
    second = Session(first.server, 2)
    assert first.take(words("SET a1 x"))
    assert second.take(words("SET a2 y"))
    first.server.gathered.submit()
    (waiter,) = waiting
    for client in (first, second):
        assert not client.take(words("SET a3 z"))
    waiter.resolve(7)
    assert (first.ready(), second.ready()) == (b"+OK\r\n", b"+OK\r\n")


@pytest.mark.parametrize("alone", [TWO_GROUPS, ProposalTooLarge(99, 10)], ids=["divided", "too large"])
def test_sets_that_cannot_share_an_entry_go_one_by_one(alone: Refused | MultiraftError) -> None:
    """In their order, and before anything that this client sends later."""
    session, waiting = begun("SET a1 x", "SET a2 y")
    store = session.server.store
    assert isinstance(store, Outcomes)
    if isinstance(alone, Refused):
        waiting[0].resolve(alone)
    else:
        waiting[0].fail(alone)
    assert session.take(words("SET a1 z"))
    session.server.gathered.submit()
    assert [*map(decode, store.commands[1:])] == [((b"a1", b"x"),), ((b"a2", b"y"),), ((b"a1", b"z"),)]
    for waiter in waiting[1:]:
        waiter.resolve(7)
    assert session.ready() == b"+OK\r\n" * 3


@pytest.mark.parametrize(
    ("command", "alone", "reply"),
    [
        ("MSET a1 x b y a2 z", [((b"a1", b"x"),), ((b"a2", b"z"),)], b"+OK\r\n"),
        ("DEL a1 b a2", [["delete", b"a1"], ["delete", b"a2"]], b":3\r\n"),
    ],
)
def test_a_write_of_several_keys_goes_key_by_key_where_they_are_parted(
    command: str, alone: list[object], reply: bytes
) -> None:
    """It came to a group that has divided. Nothing that this client sends later may overtake it."""
    session, waiting = begun(command)
    store = session.server.store
    assert isinstance(store, Outcomes)
    waiting[1].resolve([1])
    assert not session.take(words("SET a2 v"))
    assert not session.take(words("INCR a2"))
    assert session.take(words("INCR b"))
    waiting[0].resolve(TWO_GROUPS)
    assert session.take(words("INCR a2"))
    parts = [*map(decode, store.commands[3:])]
    assert [each.operations[0] if isinstance(each, Operations) else each for each in parts[:-1]] == alone
    assert session.ready() == b""
    for waiter in waiting[2:]:
        waiter.resolve([1])
    assert session.ready() == reply + b":1\r\n" * 2


def test_sets_share_an_entry_of_bounded_size() -> None:
    """What does not fit any more waits until they are done."""
    session, waiting = begun()
    more = f"SET a {'v' * (ENTRY_BYTES // 3)}"
    assert [session.take(words(more)) for _ in range(3)] == [True, True, False]
    waiting[0].resolve(7)
    assert session.take(words(more))


def replies(*commands: str) -> list[str]:
    """Of commands that nothing has to be waited for."""
    session, _ = begun(*commands)
    return session.ready().decode().splitlines()


@pytest.mark.parametrize("wrong", ["EXEC now", "DISCARD now", "MULTI now", "WATCH"])
def test_nothing_of_a_transaction_is_done_after_a_command_with_wrong_arguments(wrong: str) -> None:
    assert replies("MULTI", "SET a 1", wrong, "EXEC")[2:] == [
        f"-ERR wrong number of arguments for '{wrong.split()[0].lower()}' command",
        "-EXECABORT Transaction discarded because of previous errors.",
    ]


@pytest.mark.parametrize(
    ("command", "error"),
    [
        ("CLIENT LIST", "'LIST'. CLIENT has ID, GETNAME, SETNAME and SETINFO here"),
        ("COMMAND HELP", "'HELP'. COMMAND has COUNT, LIST, INFO and GETKEYS here"),
        ("COMMAND DOCS", "unknown subcommand 'DOCS'"),  # so redis-cli completes from its own table
        ("COMMAND GETKEYS PING", "or it has no keys"),
        ("CLUSTER SLOTS", "This instance has cluster support disabled"),
        ("CONFIG GET", "wrong number of arguments for 'config|get' command"),
        ("CONFIG SET save 1", "CONFIG SET is not possible: settings are in the host's configuration"),
        ("HELLO 3 SETNAME \x01", "Client names cannot contain"),
    ],
)
def test_subcommands_that_are_not_there_or_wrong_are_told_so(command: str, error: str) -> None:
    (reply,) = replies(command)
    assert reply.startswith("-ERR ")
    assert error in reply


def test_replies_keep_the_order_of_their_commands() -> None:
    session, waiting = begun("SET a 1", "PING", "SET b 2")
    waiting[1].resolve(7)
    assert session.ready() == b""
    waiting[0].resolve(6)
    assert session.ready() == b"+OK\r\n+PONG\r\n+OK\r\n"


def test_a_read_waits_for_writes_of_its_group_and_a_write_for_reads() -> None:
    session, waiting = begun("SET a 1", "GET b", "SET a2 1")
    assert not session.take(words("GET a"))
    assert not session.take(words("INCR b"))
    assert not session.take(words("DBSIZE"))
    for waiter in waiting:
        waiter.resolve([None])
    assert session.take(words("GET a"))


@pytest.mark.parametrize(
    ("trouble", "write", "read"),
    [
        (OutcomeUnknown("the leader was lost"), b"-UNKNOWN it may be applied: the leader", b"-TRYAGAIN"),
        (NoLeader("group 1 has no leader"), b"-TRYAGAIN group 1 has no leader", b"-TRYAGAIN"),
        (ProposalDropped(GROUP_LIMIT_REASON), b"-OOM ", b"-OOM "),
    ],
)
def test_an_error_says_whether_anything_was_applied(
    trouble: MultiraftError, write: bytes, read: bytes
) -> None:
    session, waiting = begun("INCR a", "GET b")
    for waiter in waiting:
        waiter.fail(trouble)
    first, second, _ = session.ready().split(b"\r\n")
    assert first.startswith(write)
    assert second.startswith(read)


def test_what_was_applied_in_part_is_not_said_to_be_undone() -> None:
    session, waiting = begun("MSET a 1 b 2", "DEL a b")
    waiting[0].resolve(["OK"])
    for waiter in waiting[1:]:
        waiter.fail(NoLeader("there is no leader"))
    partly, not_at_all, _ = session.ready().split(b"\r\n")
    assert partly.startswith(b"-UNKNOWN only a part of the keys was reached (there is no leader)")
    assert not_at_all == b"-TRYAGAIN there is no leader"


def test_an_outcome_that_takes_too_long_is_unknown() -> None:
    session, waiting = begun("INCR a")
    session.expire(before=0)
    assert session.ready() == b""
    session.expire(before=1)
    assert session.ready().startswith(b"-UNKNOWN no outcome was heard in time")
    waiting[0].resolve([1])
    assert session.ready() == b"", "later it is nobody's reply"
    assert session.open == 0


def test_a_transaction_waits_for_its_watch_and_for_nothing_else() -> None:
    session, waiting = begun("WATCH a")
    assert not session.take(words("MULTI"))
    waiting[0].resolve([0])
    assert session.take(words("GET b"))
    assert session.take(words("MULTI"))


def test_a_reply_has_the_version_in_which_it_was_asked_for() -> None:
    session, waiting = begun("GET a")
    assert not session.take(words("HELLO 3")), "it waits"
    waiting[0].resolve([None])
    assert session.take(words("HELLO 3"))
    assert session.ready().startswith(b"$-1\r\n%7\r\n")


@pytest.mark.parametrize("command", ["MSET a 1 a2 2", "DEL a a2", "EXISTS a a2", "MGET a a2", "WATCH a a2"])
def test_what_a_group_refuses_is_not_said_to_be_done(command: str) -> None:
    """As where keys have moved to another group: a write is refused as a whole, and reads one by one."""
    refused = Refused("ERR the key belongs to another group")
    session, waiting = begun(command)
    for waiter in waiting:  # MSET is tried key by key then
        waiter.resolve(refused if command[0] in "MD" and command != "MGET a a2" else [refused, refused])
    assert session.ready() == b"-ERR the key belongs to another group\r\n"


def test_what_one_of_several_groups_refuses_is_done_in_part() -> None:
    session, waiting = begun("MSET a 1 b 2")
    waiting[0].resolve(["OK"])
    waiting[1].resolve(Refused("ERR the key belongs to another group"))
    assert session.ready().startswith(b"-UNKNOWN only a part of the keys was reached (ERR the key belongs")


@pytest.mark.parametrize("command", ["MSET a 1 b 2 c 3", "DEL a b c"])
@pytest.mark.parametrize("unknown", range(3))
@pytest.mark.parametrize("other", [NoLeader("none"), Refused("OOM full")])
def test_an_unknown_outcome_wins_in_any_order(command, unknown, other):
    session, waiting = begun(command)
    for number, waiter in enumerate(waiting):
        if number == unknown:
            waiter.fail(OutcomeUnknown("lost"))
        elif isinstance(other, Refused):
            waiter.resolve(other)
        else:
            waiter.fail(other)
    assert session.ready().startswith(b"-UNKNOWN")


def test_reads_after_a_deferred_read_are_repeated_and_writes_wait():
    session, waiting = begun("GET a", "MGET b c", "GET b")
    waiting[1].resolve([b"old"])
    waiting[3].resolve([b"old"])
    waiting[0].resolve([bytes(CLIENT_REPLY_BYTES_HIGH)])
    waiting[2].resolve([None])
    assert b"old" not in session.ready()
    assert not session.take(words("SET b x"))
    for expected in (b"*2\r\n" + b"$3\r\nnew\r\n" * 2, b"$3\r\nnew\r\n"):
        waiting.clear()
        session.repeat_deferred()
        for waiter in waiting:
            waiter.resolve([b"new"])
        assert session.ready() == expected
    assert session.server.buffered == Buffered()
    assert session.has_capacity()
