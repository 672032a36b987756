"""Proposals with a time and a seed: their format, and when hosts use it."""

from pathlib import Path

import cbor2
import pytest

from multiraft import Entry, LaterVersion, ProposalDropped, StateMachine
from multiraft.cluster.machine.machines import Guarded, pack_timed
from multiraft.cluster.machine.receipts import Stored, Token
from multiraft.errors import StorageFailed
from multiraft.runtime.moment import Moment, Terms
from tests.sqlite.machines import NOW_MS, Timed

SQL = b"SELECT strftime('%Y-%m-%d %H:%M:%f'), random(), hex(randomblob(4))"
MOMENT = Moment(NOW_MS, bytes(range(16)))
FORMATS = Path(__file__).parents[1] / "formats"


class Text(Timed):
    def write(self, db, entry):
        return self.read(db, entry.data.decode())


@pytest.mark.parametrize("number", [3, 4])
def test_each_format_keeps_its_bytes_and_its_values(make, number):
    proposals, row = cbor2.loads((FORMATS / f"proposals-{number}.cbor").read_bytes())
    token, moment = Token(b"id", NOW_MS, NOW_MS + 1), MOMENT._replace(format=number)
    assert proposals == [pack_timed(b"k", SQL, moment), pack_timed(b"k", SQL, moment, token)]
    machine = Guarded(make(1, Text))
    plain, keyed = machine.apply([Entry(index, 1, each) for index, each in enumerate(proposals, 1)])
    assert (plain, Stored(*keyed).result_for(SQL)) == ([(*row,)], [row])
    with pytest.raises(LaterVersion):
        machine.apply([Entry(3, 1, cbor2.dumps([6, b"k", SQL]))])


def test_format_5_keeps_its_bytes_and_brings_its_own_limits(make):
    class Named(Text):
        library_version, _multiraft_library_build, max_steps = "SQLite 1", "", 1

    moment = MOMENT._replace(format=5, terms=Terms("SQLite 1", 10**6, 1 << 20))
    proposals = [
        pack_timed(b"k", SQL, moment),
        pack_timed(b"k", SQL, moment, Token(b"id", NOW_MS, NOW_MS + 1)),
    ]
    stored, row = cbor2.loads((FORMATS / "proposals-5.cbor").read_bytes())
    assert proposals == stored
    plain, keyed = Guarded(make(1, Named)).apply([Entry(at, 1, each) for at, each in enumerate(stored, 1)])
    assert (plain, Stored(*keyed).result_for(SQL)) == ([(*row,)], [row])
    with pytest.raises(StorageFailed, match="with SQLite 1, and this host has SQLite 3"):
        Guarded(make(2, Text)).apply([Entry(1, 1, stored[0])])


@pytest.mark.parametrize("token", [None, Token(b"id", NOW_MS, NOW_MS + 1)])
@pytest.mark.parametrize(("number", "members"), [(3, 1), (4, 0)])
def test_the_format_chooses_the_rules(make, number, members, token):
    teams = "CREATE TABLE teams (id INTEGER PRIMARY KEY); INSERT INTO teams VALUES (1);"
    script = f"{teams} CREATE TABLE m (t REFERENCES teams ON DELETE CASCADE); INSERT INTO m VALUES (1);"
    data = f"{script} DROP TABLE teams; {teams}; SELECT 1".encode()
    proposal = pack_timed(b"k", data, MOMENT._replace(format=number), token)
    (guarded := Guarded(machine := make(1, Text))).check_proposal(proposal)
    guarded.apply([Entry(1, 1, proposal)])
    assert machine.ask("SELECT count() FROM m") == [(members,)]


def test_other_machines_refuse_it():
    with pytest.raises(ProposalDropped):
        Guarded(StateMachine()).check_proposal(pack_timed(b"k", SQL, MOMENT))
