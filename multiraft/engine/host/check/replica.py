"""A replica's side of a check. The coordinator drives every step, so an abandoned check does no more work."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Any, Final, TypeVar, cast

import attrs
import cbor2
import trio

from multiraft import cbor
from multiraft.engine.groups.checks import Capture, append_marker, has_hook, is_inconsistent
from multiraft.engine.groups.contract import PromiseBroken, inner
from multiraft.engine.groups.digests import Digest
from multiraft.engine.groups.group import Group
from multiraft.engine.groups.guard import shown
from multiraft.engine.groups.host_state import as_keeper
from multiraft.engine.groups.meta import decode_members
from multiraft.engine.groups.waiters import TaskWaiter
from multiraft.engine.host.calls import Calls
from multiraft.engine.scheduler.scheduler import Scheduler
from multiraft.errors import MultiraftError
from multiraft.logs import get_logger
from multiraft.types import Index, MemberId

if TYPE_CHECKING:
    from multiraft.storage.importer import Importer

CALL: Final = "check-replica"
LEASE_S: Final = 300.0
"""A captured state is dropped this long after the coordinator's last call."""
SESSIONS_MAX: Final = 64
STEPS_PER_CALL: Final = 16

T = TypeVar("T")

log = get_logger("multiraft")


class NotChecked(MultiraftError):
    """Why a replica could not do a step. It ends up in the result."""


@attrs.define
class _Session:
    capture: Capture
    lease: trio.CancelScope = attrs.Factory(trio.CancelScope)
    digest: Digest | None = None


class ReplicaService:
    """Answers `[method, group, generation, member, arguments...]` with `[error, value]`.

    Attributes:
        replacing: Set when a replica of a local group is about to be removed. Its reader renews it.
    """

    def __init__(self, scheduler: Scheduler, calls: Calls, importer: Importer) -> None:
        self._scheduler, self._calls, self._importer = scheduler, calls, importer
        self._sessions: dict[bytes, _Session] = {}
        self.replacing = trio.Event()
        self._methods: dict[str, Callable[..., Awaitable[object]]] = {
            "open": self._open,
            "append": self._append,
            "hash": self._hash,
            "renew": self._renew,
            "close": self._close,
            "record": self.record,
            "export": self._export,
            "remove": self._remove,
        }
        calls.answer(CALL, self._answer)

    async def _answer(self, body: bytes) -> bytes:
        method, group_id, generation, member, *arguments = cbor.loads(body)
        try:
            group = self._scheduler.group(group_id)
            if (group.generation, group.member_id) != (generation, member):
                return cbor2.dumps(["the host has another replica of this group", None])
            return cbor2.dumps([None, await self._methods[method](group, *arguments)])
        except MultiraftError as error:
            return cbor2.dumps([str(error), None])

    async def _open(self, group: Group, token: bytes, copies: int) -> None:
        group.check_running()
        if not has_hook(group.machine):
            raise NotChecked("its state machine has no canonical_state method")
        if type(inner(group.machine).canonical_version) is not int:
            raise NotChecked("its canonical_version is not an integer")
        if len(self._sessions) >= SESSIONS_MAX:
            raise NotChecked("too many checks are running on its host")
        self._sessions[token] = session = _Session(Capture(group, copies))
        self._scheduler.captures[token] = session.capture
        self._calls.nursery.start_soon(self._hold, token, self._session(token))

    async def _hold(self, token: bytes, session: _Session) -> None:
        try:
            with session.lease:
                await trio.sleep_forever()
        finally:
            del self._sessions[token]
            self._scheduler.captures.pop(token, None)
            # An unread state may pin files of a store that is about to close.
            session.capture.states, session.digest = [], None

    def _session(self, token: bytes) -> _Session:
        if (session := self._sessions.get(token)) is None:
            raise NotChecked("its host has restarted, or the check took too long")
        session.lease.deadline = trio.current_time() + LEASE_S
        return session

    async def _renew(self, _: Group, token: bytes) -> None:
        self._session(token)

    async def _close(self, _: Group, token: bytes) -> None:
        self._session(token).lease.cancel()

    async def _append(self, group: Group, token: bytes) -> None:
        """Return once the marker is committed. The leader itself may lack the hook."""
        append_marker(group, token)
        capture = self._scheduler.captures.setdefault(token, Capture(group, copies=0))
        try:
            with trio.move_on_after(self._scheduler.config.leader_wait_s):
                await capture.done.wait()
                return
        finally:
            self._scheduler.captures.pop(token, None)
        raise NotChecked("the leader could not apply the check's entry in time")

    async def _hash(self, group: Group, token: bytes, listed: list[int] | None) -> object:
        """Read on in the state. Returns None until its end, and then the blocks or the `listed` keys."""
        session = self._session(token)
        capture = session.capture
        if not capture.done.is_set():
            with trio.move_on_after(self._scheduler.config.leader_wait_s):
                await group.read_barrier()
        if not capture.done.is_set() or not (capture.error or capture.states or session.digest):
            raise NotChecked("it is catching up")
        if capture.error is not None:
            raise _hook_failed(group, capture.error)
        digest = session.digest = session.digest or Digest(capture.states.pop(), listed or ())
        steps = self._scheduler.pacer.paced(islice(digest.steps, STEPS_PER_CALL))
        guard = self._scheduler.guard

        def read() -> bool:
            return sum(1 for _ in steps) < STEPS_PER_CALL

        try:
            done = await self._in_worker(group, partial(guard.call, group.id, "canonical_state", read))
        except Exception as error:
            raise _hook_failed(group, error) from None
        group.check_running()  # otherwise its state may have been deleted under the reader
        if not done:
            return None
        session.digest = None
        if listed is not None:
            return digest.listing, digest.truncated
        return capture.index, inner(group.machine).canonical_version, digest.blocks

    async def _in_worker(self, group: Group, job: Callable[[], T], *, lazy: bool = True) -> T:
        waiter, pending = TaskWaiter(), self._scheduler.pending_calls

        def done(value: object, error: BaseException | None) -> None:
            if error is None:
                pending.resolve(waiter, value)
            else:
                pending.fail(waiter, error if isinstance(error, Exception) else NotChecked(repr(error)))

        self._scheduler.check_open()
        pending[waiter] = False
        self._scheduler.machine_access.read_state(group, job, done, lazy=lazy)
        return cast("T", await waiter.wait())

    async def record(self, group: Group, suspects: list[Any], replacing: bool) -> None:
        """Durably note which replicas differ, and whether they are exported and about to be removed."""
        group.check_running()
        members = decode_members(suspects)
        if not members and group.meta.replacing and not is_inconsistent(group):
            return  # the remaining replicas agree, but the removed ones are still to be replaced
        if (members, replacing) == (group.meta.suspects, group.meta.replacing):
            return
        if members and members != group.meta.suspects:
            log.error("replicas differ", group=group.id, suspects=[each.address for each in members])
        group.meta = attrs.evolve(group.meta, suspects=members, replacing=replacing)
        if replacing:
            self.replacing.set()
        await self._save(group)

    async def forget(self, group: Group) -> None:
        """The removed replicas have been replaced."""
        group.meta = attrs.evolve(group.meta, suspects=(), replacing=False)
        await self._save(group)

    async def _save(self, group: Group) -> None:
        group.check_running()
        waiter, pending = TaskWaiter(), self._scheduler.pending_calls
        pending[waiter] = False
        self._scheduler.record_meta(group, partial(pending.resolve, waiter, None))
        await waiter.wait()

    async def _export(self, group: Group) -> str:
        snapshot = await group.snapshot()
        try:
            path = await self._in_worker(group, partial(self._importer.export, snapshot.path), lazy=False)
        except OSError as error:
            raise NotChecked(str(error)) from None
        log.warning("exported a replica that differs", group=group.id, path=path)
        return path

    async def _remove(self, group: Group, members: list[MemberId], version: Index) -> None:
        # All in one change: a suspect that stayed could become leader, and seed the replacement of another.
        with as_keeper():
            await group.change_membership(remove=members, expected=version)


def _hook_failed(group: Group, error: Exception) -> NotChecked:
    if group.failed is None:
        group.host.guard.failed(group.id, "canonical_state", error, "the replica is not checked")
    known = isinstance(error, (PromiseBroken, MultiraftError))
    return NotChecked(shown(error, str) if known else f"canonical_state raised {shown(error)}")
