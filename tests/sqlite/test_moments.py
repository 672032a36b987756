"""Proposals with a time and a seed: their format, and when hosts use it."""

from pathlib import Path

import cbor2
import pytest

from multiraft import Entry, LaterVersion, ProposalDropped, StateMachine
from multiraft.cluster.machine.machines import Guarded, pack_timed
from multiraft.cluster.machine.receipts import Stored, Token
from multiraft.runtime.moment import Moment
from tests.sqlite.machines import NOW_MS, Timed

SQL = b"SELECT strftime('%Y-%m-%d %H:%M:%f'), random(), hex(randomblob(4))"
MOMENT = Moment(NOW_MS, bytes(range(16)))
FIXTURE = Path(__file__).parents[1] / "formats/proposals-3.cbor"


class Text(Timed):
    def write(self, db, entry):
        return self.read(db, entry.data.decode())


def test_format_3_keeps_its_bytes_and_its_values(make):
    proposals, row = cbor2.loads(FIXTURE.read_bytes())
    token = Token(b"id", NOW_MS, NOW_MS + 1)
    assert proposals == [pack_timed(b"k", SQL, MOMENT), pack_timed(b"k", SQL, MOMENT, token)]
    machine = Guarded(make(1, Text))
    plain, keyed = machine.apply([Entry(index, 1, each) for index, each in enumerate(proposals, 1)])
    assert (plain, Stored(*keyed).result_for(SQL)) == ([(*row,)], [row])
    with pytest.raises(LaterVersion):
        machine.apply([Entry(3, 1, cbor2.dumps([4, b"k", SQL]))])


def test_other_machines_refuse_it():
    with pytest.raises(ProposalDropped):
        Guarded(StateMachine()).check_proposal(pack_timed(b"k", SQL, MOMENT))
