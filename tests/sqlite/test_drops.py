"""A table that is dropped and made again: as in SQLite, unless its own rows come back."""

import sqlite3
from contextlib import closing

import pytest

from multiraft.runtime.moment import FORMAT_TIMED

SCHEMA = """
CREATE TABLE teams (id INTEGER PRIMARY KEY, name TEXT);
CREATE TABLE members (name TEXT PRIMARY KEY, team INTEGER DEFAULT 2 REFERENCES teams {});
CREATE TABLE badges (member REFERENCES members ON DELETE CASCADE);
CREATE TABLE log (v); CREATE TABLE wanted (title); CREATE TABLE other (v);
CREATE TRIGGER gone AFTER DELETE ON members BEGIN INSERT INTO log VALUES (old.name); END;
CREATE TABLE default_teams (id, name); INSERT INTO default_teams VALUES (1, 'a'), (2, 'b');
INSERT INTO wanted VALUES ('x'), ('y'), ('z');
INSERT INTO teams (name) VALUES ('guests'), ('interns');
INSERT INTO members VALUES ('ann', 1), ('bob', 2); INSERT INTO badges VALUES ('ann')"""
CASCADE = SCHEMA.format("ON DELETE CASCADE")
COLUMNS = "(id INTEGER PRIMARY KEY, name TEXT)"
REMAKE = f"DROP TABLE IF EXISTS Teams; CREATE TABLE teams {COLUMNS};"
FILL = "INSERT INTO teams (name) VALUES ('owners'), ('billing'), ('staff');"
SAME = "INSERT INTO teams VALUES (1, 'guests'), (2, 'interns');"
BACKUP = "CREATE TABLE kept AS SELECT * FROM teams;"
REBUILD = (
    "CREATE TABLE n (name TEXT PRIMARY KEY, team REFERENCES {} ON DELETE CASCADE);"
    "INSERT INTO n SELECT * FROM members; DROP TABLE members; ALTER TABLE n RENAME TO members;"
)
MEMBERS = "SELECT * FROM members ORDER BY 1"
BOTH = [("ann", 1), ("bob", 2)]


@pytest.mark.parametrize(
    "action",
    [
        *("ON DELETE CASCADE", "ON DELETE SET NULL", "ON DELETE SET DEFAULT", "ON DELETE RESTRICT", ""),
        "DEFERRABLE INITIALLY DEFERRED",
    ],
)
@pytest.mark.parametrize(
    "script",
    [
        REMAKE + FILL,
        REMAKE + FILL + REMAKE + FILL,
        REMAKE + "INSERT INTO teams VALUES (1, 'owners'), (2, 'interns');",
        REMAKE + "INSERT INTO teams (name) SELECT title FROM wanted;",
        REMAKE + FILL + "INSERT INTO members VALUES ('ann', 3);",
        REMAKE + FILL + "CREATE INDEX i ON teams (name); SELECT * FROM teams;",
        REMAKE
        + FILL
        + "INSERT INTO other SELECT id FROM teams; INSERT INTO teams (name) SELECT v FROM other;",
        "INSERT INTO members SELECT 'cy', max(id) FROM teams;" + REMAKE + FILL,
        "SELECT count() FROM teams;" + REMAKE + FILL,
        "ALTER TABLE other RENAME TO another;" + REMAKE + FILL,
        "DELETE FROM members WHERE name = 'ann'; INSERT INTO members VALUES ('ann', 1);" + REMAKE + FILL,
        "SAVEPOINT s; DROP TABLE teams; ROLLBACK TO s; RELEASE s; DELETE FROM teams;" + FILL,
    ],
)
def test_a_table_that_is_made_again_hands_on_no_rows(timed, action, script):
    timed.script(SCHEMA.format(action))
    with closing(sqlite3.connect(":memory:")) as plain:
        plain.executescript("PRAGMA foreign_keys = ON;" + SCHEMA.format(action))
        try:
            plain.executescript(f"BEGIN; {script} COMMIT")
        except sqlite3.IntegrityError:
            plain.rollback()
            timed.refuses(script, "constraint failed")
        else:
            timed.script(script)
        for table in ("teams", "members", "badges", "log"):
            assert timed.ask(sql := f"SELECT * FROM {table}") == plain.execute(sql).fetchall()


def through_python(db):
    teams = [(key, name + "!") for key, name in db.execute("SELECT * FROM teams")]
    db.executescript(REMAKE).executemany("INSERT INTO teams VALUES (?, ?)", teams)


def fetching(query, script):
    def run(db):
        db.execute(query).fetchall()
        db.executescript(script)

    return run


def renumbering(db):
    teams = db.execute("SELECT name FROM teams ORDER BY name DESC").fetchall()
    db.executescript(REMAKE).executemany("INSERT INTO teams (name) VALUES (?)", teams)


@pytest.mark.parametrize(
    "script",
    [
        "CREATE TABLE kept AS SELECT * FROM teams;" + REMAKE + FILL,
        REBUILD.format("teams") + REMAKE + FILL,
        f"CREATE TABLE new_teams {COLUMNS}; INSERT INTO new_teams (name) VALUES ('a'), ('b');"
        "DROP TABLE teams; ALTER TABLE new_teams RENAME TO teams",
        f"PRAGMA legacy_alter_table = ON; ALTER TABLE teams RENAME TO x; CREATE TABLE teams {COLUMNS};"
        f"{FILL} DROP TABLE x",
        REMAKE + "INSERT INTO teams SELECT * FROM default_teams",
        renumbering,
    ],
)
def test_a_call_that_may_also_rebuild_is_refused(timed, script):
    timed.script(CASCADE)
    timed.refuses(script, "rows of members would refer to other rows of teams")


@pytest.mark.parametrize(
    ("earlier", "script"),
    [
        ("", "PRAGMA foreign_keys = OFF;" + REMAKE + FILL),
        ("", through_python),
        ("", REBUILD.format("teams") + REMAKE + SAME),
        (
            "CREATE TABLE stash AS SELECT id AS a, upper(name) AS b FROM teams",
            REMAKE + "INSERT INTO teams SELECT * FROM stash",
        ),
        (
            "",
            "CREATE TABLE n (id INTEGER PRIMARY KEY, title, size);"
            "INSERT INTO n VALUES (1, 'guests', 4), (2, 'interns', 5);"
            "DROP TABLE teams; ALTER TABLE n RENAME TO teams",
        ),
        ("CREATE TABLE kept AS SELECT * FROM teams", REMAKE + "INSERT INTO teams SELECT * FROM main.kept"),
        (
            "CREATE TABLE tmp (key INTEGER PRIMARY KEY, title); INSERT INTO tmp SELECT * FROM teams",
            "DROP TABLE teams; ALTER TABLE tmp RENAME TO teams",
        ),
        (
            "",
            f'CREATE TABLE "É ""x" {COLUMNS}; INSERT INTO [É "x] SELECT * FROM \'teams\';'
            f'UPDATE [É "x] SET name = 0; {REMAKE} INSERT INTO teams SELECT * FROM `É "x`',
        ),
        (
            "",
            f"CREATE TABLE tmp {COLUMNS}; INSERT INTO tmp VALUES (1, 'guests'), (2, 'interns');"
            'DROP TABLE teams; ALTER TABLE tmp RENAME TO "Teams" /* done */;',
        ),
        (
            "",
            f"PRAGMA legacy_alter_table = ON; ALTER TABLE teams RENAME TO x; CREATE TABLE teams {COLUMNS};"
            "INSERT INTO teams SELECT * FROM x; DROP TABLE x",
        ),
        (
            "",
            f"CREATE TABLE crews {COLUMNS}; INSERT INTO crews SELECT * FROM teams; DROP TABLE teams;"
            + REBUILD.format("crews"),
        ),
    ],
)
def test_rows_stay_with_a_table_that_comes_back(timed, earlier, script):
    timed.script(f"{CASCADE}; {earlier}")
    timed.propose(script) if callable(script) else timed.script(script)
    assert timed.ask(MEMBERS) == BOTH


@pytest.mark.parametrize(
    ("action", "script", "members"),
    [
        ("", REMAKE + SAME, BOTH),
        ("ON DELETE CASCADE", REMAKE + SAME, []),
        ("DEFERRABLE INITIALLY DEFERRED", BACKUP + REMAKE + FILL, BOTH),
        ("", "PRAGMA defer_foreign_keys = ON;" + BACKUP + REMAKE + FILL, BOTH),
        (
            "ON DELETE CASCADE",
            BACKUP + REMAKE + FILL + "UPDATE members SET team = 3",
            [("ann", 3), ("bob", 3)],
        ),
        (
            "ON DELETE CASCADE",
            f"{BACKUP} CREATE TABLE m AS SELECT * FROM members; {REMAKE} {FILL}"
            "DELETE FROM badges; DELETE FROM members; INSERT INTO members VALUES ('cy', 1)",
            [("cy", 1)],
        ),
        (
            "ON DELETE CASCADE",
            fetching("SELECT * FROM teams", "DROP TABLE default_teams; DROP TABLE teams"),
            [],
        ),
        ("ON DELETE CASCADE", fetching("SELECT count(*) FROM teams", REMAKE + FILL), []),
    ],
)
def test_a_drop_that_hands_on_no_rows_by_mistake_is_not_refused(timed, action, script, members):
    timed.script(SCHEMA.format(action))
    timed.propose(script) if callable(script) else timed.script(script)
    assert timed.ask(MEMBERS) == members


def test_tables_are_reset_together_in_any_order(timed):
    timed.script(SCHEMA.format(""))
    timed.script(
        f"{REMAKE} DROP TABLE members; DROP TABLE badges; {FILL}"
        "CREATE TABLE members (name, team REFERENCES teams); INSERT INTO members VALUES ('cy', 3)"
    )
    assert timed.ask(MEMBERS) == [("cy", 3)]


@pytest.mark.parametrize("action", ["ON DELETE CASCADE", ""])
def test_an_entry_of_0_6_replays_to_the_same_state(timed, action):
    timed.format = FORMAT_TIMED
    timed.script(SCHEMA.format(action))
    timed.refuses(REMAKE + FILL + "INSERT INTO members VALUES ('ann', 3)", "UNIQUE")
    timed.script(REMAKE + FILL)
    assert timed.ask(MEMBERS) == BOTH
