"""A reader of the simulated database's change feed. Its cursor moves from host to host."""

import trio

from multiraft.ranges import Compacted
from multiraft.testing.simulator.world import Violation
from tests.sim.database_model import look


class FeedReader:
    """Keeps a copy of the data. Each write of a list or a counter is one step, so a gap or a repeat shows."""

    def __init__(self, world):
        self._seconds = 0.2 if world.seed % 4 == 3 else 86_400
        self._lock = trio.Lock()
        self._start_again()

    def _start_again(self):
        self._copy, self._items, self._cursor, self._scanned = {}, {}, None, False

    async def follow(self, db):
        if not self._lock.locked():
            with trio.move_on_after(0.5):
                await self._read(db, follow=self._scanned)

    async def verify(self, db, final):
        if not (await self._read(db, follow=False) or await self._read(db, follow=False)):
            raise Violation("wrong feed: a new reader got Compacted")
        if self._copy != final:
            raise Violation(f"wrong feed: the replay differs in {sorted(self._copy.items() ^ final.items())}")
        for key in [key for key in final if key[1:2] == b"t"]:
            _, tag, expires, _, _, fields = await db.query(look, key)
            if self._items[key] != (tag, expires, dict(fields)):
                raise Violation(f"wrong feed: {key} has {tag, expires, fields}, not {self._items[key]}")

    async def _read(self, db, *, follow):
        async with self._lock:
            if self._cursor is None:
                await db.retain_changes(b"", None, self._seconds)
            try:
                async for page in db.changes(after=self._cursor, follow=follow):
                    for change in page.changes:
                        self._apply(change.key, change.value)
                        self._apply_fields(change)
                    self._cursor = page.cursor
            except Compacted as error:
                if self._seconds > 1 or "trimmed" not in str(error):
                    raise Violation(f"wrong feed: {error}") from error
                self._start_again()
                return False
            self._scanned = True
            return True

    def _apply_fields(self, change):
        fields = ({} if change.replaced else self._items[change.key][2]) | change.fields
        fields = {name: value for name, value in fields.items() if value is not None}
        self._items[change.key] = change.tag, change.expires_ms > 0, fields

    def _apply(self, key, value):
        before = self._copy.pop(key, b"")
        if value is not None:
            self._copy[key] = value
        if (before or self._scanned) and (
            (key[1:2] == b"L" and value.split()[:-1] != before.split())
            or (key[1:2] == b"c" and int(value) != int(before or 0) + 1)
        ):
            raise Violation(f"wrong feed: {key} went from {before} to {value}")
