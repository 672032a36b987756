"""A `SqliteMachine` that is called without a host."""

import sqlite3

import pytest

from multiraft import Abort, Entry
from multiraft.cluster.machine.receipts import TimedEntry
from multiraft.database_errors import unless_aborted
from multiraft.runtime.moment import FORMAT_REVISED, Moment
from multiraft.sqlite import SqliteMachine

NOW_MS = 1_709_210_096_789  # 2024-02-29 12:34:56.789
SERIES = "WITH RECURSIVE s(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM s) "


class Direct(SqliteMachine):
    """A request is a script, or a function of the connection."""

    max_steps, max_bytes = 1_000_000, 8 << 20

    def write(self, db, entry):
        return self.read(db, entry.data)

    def read(self, db, request):
        if callable(request):
            return request(db)
        *first, last = request.split(";;")
        return db.executescript(";".join(first)).execute(last).fetchall()

    def propose(self, request):
        return unless_aborted(*self.apply([Entry(self.applied_index + 1, 1, request)]))

    def ask(self, request):
        return unless_aborted(self.query(request))

    def state(self):
        return b"".join(self.canonical_state())


def catching(*statements):
    def run(db):
        errors = []
        for each in statements:
            try:
                db.execute(each).fetchall()
            except Exception as error:
                errors.append(
                    error.sqlite_errorname if isinstance(error, sqlite3.IntegrityError) else "other"
                )
        return errors

    return run


class Timed(Direct):
    """Its entries have moments, as in a cluster."""

    format = FORMAT_REVISED

    def entry(self, request):
        index = self.applied_index + 1
        moment = Moment(NOW_MS + 1000 * (index - 1), b"%d" % index, self.format)
        return TimedEntry(index, 1, request, b"", moment)

    def propose(self, request):
        return unless_aborted(*self.apply([self.entry(request)]))

    def script(self, text):
        return self.propose(lambda db: db.executescript(text) and None)

    def refuses(self, request, match=None):
        before = self.state()
        with pytest.raises(Abort, match=match):
            self.script(request) if isinstance(request, str) else self.propose(request)
        assert self.state() == before
