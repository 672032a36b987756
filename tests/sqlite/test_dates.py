"""Time functions over many rows."""

import sqlite3
import time
from contextlib import closing

import pytest

from multiraft import Abort
from multiraft.runtime.moment import FORMAT_TIMED
from multiraft.sqlite import call, connection
from tests.sqlite.machines import SERIES

# As many rows for each step of `max_steps` as 1.2 million are by default.
ORDERS = f"""
CREATE TABLE orders (id INTEGER PRIMARY KEY, created, shift DEFAULT '+1 day', day);
{SERIES} INSERT INTO orders (created) SELECT datetime(1600000000 + 999 * n, 'unixepoch') FROM s LIMIT 12000"""
LAST = "WHERE id = 12000"


@pytest.fixture
def orders(timed):
    timed.script(ORDERS)
    return timed


@pytest.fixture
def plain():
    with closing(sqlite3.connect(":memory:")) as db:
        yield db.executescript(ORDERS).connection


@pytest.mark.parametrize(
    ("sql", "parameters", "is_native"),
    [
        ("SELECT strftime('%Y-%m', created), count() FROM orders GROUP BY 1", (), True),
        (
            "SELECT count() FROM orders WHERE date(created, ?, 'start of day') = '2020-10-01'",
            ["+2 hours"],
            True,
        ),
        ("SELECT count() FROM orders WHERE julianday(created) < julianday('now', :d)", {"d": "-1 day"}, True),
        (
            "SELECT max(time(created)), count() FROM orders, pragma_table_info('orders') p WHERE p.pk",
            (),
            True,
        ),
        ("SELECT max(date(created, shift)) FROM orders", (), False),
    ],
)
def test_a_report_answers_as_sqlite_does(orders, plain, monkeypatch, sql, parameters, is_native):
    def builtin(*arguments):
        replaced.append(None)
        return original(*arguments)

    replaced, original = [], connection.Connection._builtin
    monkeypatch.setattr(connection.Connection, "_builtin", builtin)
    rows = orders.ask(lambda db: db.execute(sql, parameters).fetchall())
    assert rows == plain.execute(sql, parameters).fetchall()
    assert (len(replaced) <= 2 * call.DATES_MAX) == is_native


@pytest.mark.parametrize(
    "value", ["date(created)", "date(created, shift) || strftime('%H', created) || unixepoch(created)"]
)
def test_a_write_sets_what_sqlite_does(orders, plain, value):
    orders.format = FORMAT_TIMED
    orders.refuses(sql := f"UPDATE orders SET day = {value}", "max_steps")  # as in 0.6
    del orders.format
    orders.script(sql)
    assert (
        orders.ask("SELECT day FROM orders")
        == plain.execute(sql).execute("SELECT day FROM orders").fetchall()
    )


@pytest.mark.parametrize("value", ["CURRENT_TIMESTAMP", "date('now', shift)", "random()", "randomblob(16)"])
def test_each_row_can_get_the_clock_or_a_random_value(orders, value):
    orders.format = FORMAT_TIMED
    orders.refuses(sql := f"UPDATE orders SET day = {value}", "max_steps")
    del orders.format
    orders.script(sql)
    assert orders.ask(f"SELECT count(day), count({value}) FROM orders") == [(12000, 12000)]


@pytest.mark.parametrize("now", ["'NOW'", "x'6e6f77'", "'now' || char(0, 65)"])
def test_now_in_a_late_row_is_the_time_of_the_entry(orders, now):
    orders.script(f"UPDATE orders SET created = {now} {LAST}; UPDATE orders SET day = datetime(created)")
    assert orders.ask(f"SELECT day FROM orders {LAST}") == [("2024-02-29 12:34:57",)]


@pytest.mark.parametrize(
    ("sql", "parameters"),
    [
        ("SELECT max(date(created, shift)) FROM orders", ()),
        ("SELECT date(max(date(created)), 'UTC') FROM orders", ()),
        ("SELECT \"strftime\"('%H', max(date(created)), '+1 day', 'local' || 'time') FROM orders", ()),
        ("SELECT date(max(date(created)), ?) FROM orders", [b"localtime"]),
        ("SELECT max(date(created)) FROM orders;; SELECT date(0, 'localtime')", ()),
        ("CREATE VIEW w AS SELECT date(created, shift) AS v FROM orders", ()),
    ],
)
def test_the_time_zone_is_refused_after_many_dates_too(orders, sql, parameters):
    def run(db):
        return [db.execute(each, parameters).fetchall() for each in sql.split(";;")]

    orders.script(f"UPDATE orders SET shift = 'LocalTime' {LAST}")
    if sql.startswith("CREATE"):
        orders.script(sql)
        sql = "SELECT max(v) FROM w"
    for make_call in (orders.ask, orders.propose):
        with pytest.raises(Abort, match="time zone"):
            make_call(run)


@pytest.mark.parametrize("now", ["julianday('now')", "julianday()", "(SELECT * FROM clock)"])
def test_the_time_stands_still_between_statements_with_many_dates(orders, now):
    def run(db):
        first = db.execute(f"SELECT {now}, max(date(created)) FROM orders").fetchall()
        time.sleep(0.003)
        return first[0][0] - db.execute(f"SELECT {now}").fetchone()[0]

    if "clock" in now:
        orders.script("CREATE VIEW clock AS SELECT julianday('now')")
    assert orders.ask(run) == 0


def test_the_time_stands_still_between_rows_with_many_dates(orders):
    rows = orders.ask("SELECT date(created), julianday(coalesce(day, 'now')) FROM orders")
    assert len({now for _, now in rows}) == 1


def test_a_query_with_many_dates_keeps_the_other_rules(orders):
    for sql in ("DELETE FROM orders", "SELECT sqlite_version()", "SELECT * FROM multiraft_state"):
        with pytest.raises(Abort, match="instead"):
            orders.ask(f"SELECT max(date(created)) FROM orders;; {sql}")
    with pytest.raises(Abort, match="max_steps"):
        orders.ask(SERIES + "SELECT max(date(n)) FROM s")
    orders.refuses(SERIES + "SELECT max(date(n)) FROM s", "max_steps")


def test_no_index_gets_the_clock_after_many_other_uses_of_it(orders):
    orders.script("CREATE INDEX i ON orders (date(day, '+1 day'))")
    many = "UPDATE orders SET day = iif(id = 2000, {}, date('now', id || ' days')) WHERE id <= 2000"
    orders.script(many.format("NULL"))
    orders.refuses(many.format("'now'"), "would read the clock")
