"""What stands before a program's machine in a cluster passes on whatever the engine asks of it."""

from __future__ import annotations

import inspect

import cbor2
import pytest

from multiraft import Entry, StateMachine
from multiraft.cluster.machine.machines import FORMAT, Directory, Guarded, pack
from multiraft.errors import LaterVersion
from multiraft.types import KeyRange


class Deleting(StateMachine):
    def makes_room(self, data: bytes) -> bool:
        return data == b"delete"


def test_a_delete_is_known_on_a_full_disk() -> None:
    machine = Guarded(Deleting())
    assert machine.makes_room(pack(b"key", b"delete"))
    assert not machine.makes_room(pack(b"key", b"put"))


def test_a_machine_knows_its_keys_before_it_applies_anything() -> None:
    """After a restart its first call may be `restore`, or `query`."""
    program = Deleting()
    Guarded(program).key_range = KeyRange(b"a", b"m")
    assert program.key_range == KeyRange(b"a", b"m")


def test_a_machine_that_shares_no_store_says_so_behind_it() -> None:
    program = Deleting()
    program.shares_store = False
    assert not Guarded(program).shares_store


def test_every_method_is_passed_on() -> None:
    """One that the contract gets later, and that is forgotten here, would have its default for everybody."""
    methods = {name for name, each in vars(StateMachine).items() if inspect.isfunction(each)}
    known = {*vars(Guarded), *vars(Guarded(Deleting())), "canonical_state"}  # called on the inner machine
    assert {name for name in methods if not name.startswith("_")} - known == set()


def test_what_a_later_version_proposed_is_never_passed_over() -> None:
    """Hosts that know it apply it, and their copies would differ from this one."""
    for machine, command in (
        (Guarded(Deleting()), [FORMAT + 5, b"key", b"data"]),
        (Directory(), [FORMAT + 1, "forget", 1]),
        (Directory(), [FORMAT, "unheard of"]),
    ):
        with pytest.raises(LaterVersion):
            machine.apply([Entry(1, 1, cbor2.dumps(command))])
