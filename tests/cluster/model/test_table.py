"""The table of hosts and groups. Pure."""

from __future__ import annotations

from pathlib import Path

import attrs
import cbor2
import pytest

from multiraft.cluster.machine.machines import FORMAT, Directory
from multiraft.cluster.model.settings import Settings
from multiraft.cluster.model.table import GroupRow, HostState, Refusal, Table, first_rows
from multiraft.cluster.planning.status import status_of
from multiraft.types import Entry, KeyRange, Member, Role


def row(group: int, start: bytes, end: bytes | None, version: int = 1, *addresses: str) -> GroupRow:
    members = tuple(Member(number, address) for number, address in enumerate(addresses, 1))
    return GroupRow(group, KeyRange(start, end), (0, version), members)


def test_keys_are_found_and_holes_are_seen() -> None:
    table = Table()
    assert table.find(b"a") is None
    table.report(row(2, b"m", None))
    assert table.find(b"a") is None
    holes = [table.complete]
    table.report(row(1, b"", b"m"))
    assert [*holes, table.complete] == [False, True]
    found = [table.find(key) for key in (b"", b"lzz", b"m", b"zz")]
    assert [each.id for each in found if each is not None] == [1, 1, 2, 2]


def test_a_copy_of_a_group_that_was_taken_in_is_needed_by_whoever_may_take_it_in_here() -> None:
    """A host was away while group 1 took in 2, 3 took in 4, and then 1 took in 3."""
    table = Table()
    keys = {1: KeyRange(b"", b"g"), 2: KeyRange(b"g", b"m"), 3: KeyRange(b"m", b"t"), 4: KeyRange(b"t")}
    for group, each in keys.items():
        table.report(row(group, each.start, each.end))
    table.unite(2, row(1, b"", b"m", 2))
    table.unite(4, row(3, b"m", None, 2))
    table.unite(3, row(1, b"", None, 3))

    def left_over(*here: int) -> list[int]:
        return [each for each in here if table.is_left_over(each, {group: keys[group] for group in here})]

    assert left_over(1, 2, 3, 4) == []
    assert left_over(2, 3, 4) == [2], "one after the other: 3 may still need 4"
    assert left_over(3, 4) == [3]
    assert left_over(4) == [4]


def test_an_old_report_changes_nothing_and_none_changes_a_target() -> None:
    table = Table()
    number = table.register(77, "h1:1", "")
    table.report(row(1, b"", None, 5, "h1:1"))
    table.aim(1, [number])
    table.report(row(1, b"", None, 4, "h9:1"))
    assert table.groups[1].members[0].address == "h1:1"
    table.report(row(1, b"", None, 6, "h9:1"))
    assert table.groups[1].members[0].address == "h9:1"
    assert table.groups[1].target == (number,)


def test_a_group_that_was_taken_in_never_comes_back() -> None:
    table = Table()
    for each in (row(1, b"", b"g"), row(2, b"g", b"m"), row(3, b"m", None)):
        table.report(each)
    table.unite(2, row(1, b"", b"m", 2))
    table.report(row(2, b"g", b"m", 9))
    assert [*table.groups] == [1, 3]
    assert table.complete
    assert table.find(b"h") == table.groups[1] == table.group(2)
    table.unite(3, row(2, b"g", None, 3))
    assert [*table.groups] == [1], "who reported that knew less than the table"
    table.report(row(1, b"", None, 3))
    again = Table.decode(table.encode())
    for group in (2, 3):
        again.report(row(group, b"g", None, 10))
        assert again.group(group) == again.groups[1] == table.groups[1]
    assert [*again.groups] == [1]
    table.unite(1, row(3, b"m", None, 11))
    assert [*table.groups] == [1], "nobody takes in who has taken it in"


def test_a_table_without_unions_is_read_by_earlier_versions() -> None:
    assert cbor2.loads(Table().encode())[0] == 1


def test_a_host_that_moved_keeps_its_number_and_one_that_lost_its_data_does_not() -> None:
    table = Table()
    assert table.register(77, "h1:1", "") == 1
    assert table.register(77, "h2:1", "") == 1
    assert table.host_at("h1:1") == table.host_at("h2:1") == table.hosts[1]
    table.report(row(1, b"", None, 1, "h2:1"))
    table.aim(1, [1])
    assert table.register(78, "h2:1", "") == 2
    assert [*table.hosts] == [2]
    assert table.groups[1].target == (2,), "the new one is to have what the old one had"


def test_a_member_where_another_host_was_is_not_taken_for_a_lost_one() -> None:
    table = Table()
    table.register(77, "h1:1", "")
    table.report(row(1, b"", None, 1, "h1:1"))
    assert table.lists(table.groups[1], table.hosts[1])
    table.register(77, "h2:1", "")
    table.register(78, "h3:1", "")
    table.register(78, "h1:1", "")
    assert not table.lists(table.groups[1], table.hosts[2])
    table.aim(1, [1])
    assert not table.lists(table.groups[1], table.hosts[1]), "a target says where it belongs"


def test_a_member_is_taken_for_a_lost_one_although_another_host_was_there_long_ago() -> None:
    table = Table()
    table.register(77, "h1:1", "")
    table.register(77, "h2:1", "")
    table.register(78, "h1:1", "")
    table.report(row(1, b"", None, 1, "h1:1", "h2:1"))
    wiped = table.register(79, "h1:1", "")
    assert table.lists(table.groups[1], table.hosts[wiped])


def test_hosts_that_exchange_addresses_keep_their_numbers() -> None:
    table = Table()
    for number in (1, 2, 3):
        assert table.register(76 + number, f"h{number}:1", "") == number
    table.report(row(1, b"", None, 1, "h1:1", "h2:1"))
    table.aim(1, [1, 2])
    assert table.register(77, "h2:1", "", keeps_other=True) == 1
    assert table.host_at("h2:1") == table.hosts[1]
    assert table.hosts[2].address in table.hosts[2].former, "where it is nobody knows"
    assert table.register(77, "h2:1", "") == 1, "to say so twice changes nothing"
    assert table.register(78, "h1:1", "") == 2
    assert {number: table.host_at(f"h{number}:1") for number in (1, 2, 3)} == {
        1: table.hosts[2],
        2: table.hosts[1],
        3: table.hosts[3],
    }
    assert table.groups[1].target == (1, 2)
    assert table.left == {"h1:1", "h2:1"}


def test_the_command_of_earlier_versions_does_what_it_did() -> None:
    """Hosts that run them apply the same log, and hosts of this one apply what is left of it at a start."""
    directory = Directory()
    for id_, address in ((77, "h1:1"), (78, "h2:1"), (77, "h2:1"), (78, "h1:1")):
        directory.apply([Entry(1, 1, cbor2.dumps([FORMAT, "host", id_, address, ""]))])
    assert {number: row.id for number, row in directory.table.hosts.items()} == {1: 77, 3: 78}


def test_a_host_is_found_again_where_another_one_had_taken_its_place() -> None:
    table = Table()
    assert (table.register(77, "h1:1", ""), table.register(78, "h2:1", "")) == (1, 2)
    table.register(77, "h2:1", "", keeps_other=True)
    table.register(77, "h3:1", "")
    assert table.register(78, "h2:1", "") == 2
    assert table.host_at("h2:1") == table.hosts[2]
    assert not table.hosts[2].former


def test_a_host_that_was_expected_keeps_its_number_when_it_comes() -> None:
    table = Table()
    assert table.register(77, "h1:1", "") == 1
    table.expect(["h1:1", "h2:1", "h3:1"])
    assert {number: host.address for number, host in table.hosts.items()} == {1: "h1:1", 2: "h2:1", 3: "h3:1"}
    assert table.register(79, "h3:1", "there") == 3
    table.expect(["h2:1", "h3:1"])
    assert (len(table.hosts), table.hosts[3].zone, table.hosts[2].id) == (3, "there", 0)
    assert table.register(80, "h3:1", "") == 4, "it has lost its data"


def test_rows_with_long_keys_are_reported_a_few_at_a_time() -> None:
    long, rows = b"x" * 1000, {}
    for id_ in range(1, 10):
        rows[id_] = row(id_, bytes([id_]) + long, bytes([id_ + 1]) + long, 1, "h1:1", "h2:1")
    assert [id_ for id_, _ in first_rows(rows, 5000)] == [1, 2]
    assert [id_ for id_, _ in first_rows(rows, 10)] == [1], "however long it is"
    assert len(first_rows(rows, 1 << 20)) == 9
    assert len(cbor2.dumps([each.encoded() for _, each in first_rows(rows, 10_000)])) <= 10_000


def test_targets_that_make_no_sense_are_refused() -> None:
    table = Table()
    table.register(77, "h1:1", "")
    table.report(row(1, b"", None))
    for group, target in ((2, [1]), (1, [2]), (1, []), (1, [1, 1])):
        with pytest.raises(Refusal):
            table.aim(group, target)
    assert table.groups[1].target == ()


def with_hosts(count: int, groups: int) -> Table:
    """Every group is on host 1."""
    table = Table()
    for number in range(1, count + 1):
        assert table.register(70 + number, f"h{number}:1", "", f"machine{number}") == number
    for group in range(1, groups + 1):
        start, end = (b"" if group == 1 else b"%d" % group), None if group == groups else b"%d" % (group + 1)
        table.report(row(group, start, end, 1, "h1:1"))
    table.configure({})
    return table


def test_a_planner_can_exceed_no_limit_whatever_it_thinks() -> None:
    table = with_hosts(3, 6)
    table.configure({"arriving_max": 2})
    everything = [(group, (), (1, 2)) for group in table.groups]
    assert table.follow(everything) == [1, 2]
    assert table.arriving() == {2: 2}
    assert table.follow(everything) == [], "two are on their way"
    table.report(row(1, b"", b"2", 2, "h1:1", "h2:1"))
    assert table.arriving() == {2: 1}
    assert table.follow(everything) == [3], "one has arrived"
    table.mark(3, HostState.DRAINING)
    assert table.follow([(4, (), (1, 3))]) == [], "nothing comes to a host that is to be left"
    table.configure({"paused": True, "arriving_max": 100})
    assert table.follow(everything) == []


def test_a_planner_that_saw_an_old_table_changes_nothing() -> None:
    table = with_hosts(3, 2)
    assert table.follow([(1, (), (1, 2))]) == [1]
    assert (
        table.follow([(1, (), (1, 3)), (2, (9,), (1, 2)), (7, (), (1,)), (2, (), ()), (2, (), (1, 1))]) == []
    )
    assert table.follow([(1, (1, 2), (1, 4))]) == [], "there is no such host"
    assert table.groups[1].target == (1, 2)


def test_hosts_are_forgotten_once_nothing_is_on_them() -> None:
    table = with_hosts(2, 1)
    table.aim(1, [1, 2])
    for number, reason in (
        (1, "host 1 still has replicas of 1 group:"),
        (2, "host 2 still"),
        (5, "no host 5"),
    ):
        with pytest.raises(Refusal, match=reason):
            table.remove(number)
    table.aim(1, [1])
    table.remove(2)
    assert [*table.hosts] == [1]
    assert table.register(78, "h2:1", "") == 3, "numbers are not used again"


def test_groups_from_before_keep_as_many_copies_as_they_had() -> None:
    table = Table()
    table.report(row(1, b"", None, 1, "h1:1", "h2:1", "h3:1", "h4:1", "h5:1"))
    table.configure({"gone_after_s": 60})
    assert table.settings == Settings(copies=5, gone_after_s=60)
    with pytest.raises(Refusal, match="copies: 0 is not between"):
        table.configure({"copies": 0})
    table.configure({"copies": 3})
    assert table.settings == Settings(copies=3, gone_after_s=60)


def test_it_is_the_same_after_a_snapshot() -> None:
    table = Table()
    table.register(77, "h1:1", "eu")
    table.register(77, "h2:1", "eu")
    table.report(row(1, b"", b"m", 3, "h1:1", "h2:1"))
    table.aim(1, [1])
    table.mark(1, HostState.DRAINING)
    table.configure({"copies": 1})
    again = Table.decode(table.encode())
    assert (again.hosts, again.groups, again.last_number) == (table.hosts, table.groups, 1)
    assert again.settings == Settings(copies=1)
    with pytest.raises(ValueError, match="not a cluster's table"):
        Table.decode(b"no")


def test_a_move_is_not_over_before_the_new_copies_vote() -> None:
    """Who closes the old host then stops the group."""
    table = Table()
    for number in (1, 2, 3):
        table.register(number, f"h{number}:1", "")
    roles = [Role.VOTER, Role.LEARNER, Role.LEARNER]
    members = tuple(Member(number, f"h{number}:1", role) for number, role in enumerate(roles, 1))
    table.report(GroupRow(1, KeyRange(b"", None), (0, 1), members))
    table.aim(1, [1, 2, 3])
    (place,) = status_of(table, 1, {}).groups
    assert place.waits == "a replica is moving to hosts 2, 3"
    all_vote = tuple(attrs.evolve(each, role=Role.VOTER) for each in members)
    table.report(GroupRow(1, KeyRange(b"", None), (0, 2), all_vote))
    (place,) = status_of(table, 1, {}).groups
    assert place.waits is None


def test_a_drain_that_waits_for_room_costs_the_directory_no_voter() -> None:
    table = Table()
    for number in (1, 2, 3):
        table.register(number, f"h{number}:1", "")
    members = tuple(Member(number, f"h{number}:1") for number in (1, 2, 3))
    table.report(GroupRow(1, KeyRange(), (0, 1), members))
    table.mark(3, HostState.DRAINING)
    assert table.voteless() == set()
    other = table.copy()
    other.register(4, "h4:1", "")
    assert other.voteless() == {3}, "another one can take its vote"
    table.report(GroupRow(1, KeyRange(), (0, 2), members[:2]))
    assert table.voteless() == {3}, "it has nothing more, and is to be switched off"


def test_a_restored_range_is_not_in_place_before_the_settings_are_stored() -> None:
    table = Table()
    for number in (1, 2, 3):
        table.register(number, f"h{number}:1", "")
    table.report(GroupRow(1, KeyRange(), (0, 1), (Member(1, "h1:1"),)))
    assert status_of(table, 1, {}).groups[0].waits == "2 of 3 replicas are missing; scheduled"


def test_format_6_keeps_where_created_ranges_begin() -> None:
    table = Table()
    table.register(1, "h1:1", "")
    table.allocate((), (), explicit=True)
    table.drop(table.create(7, KeyRange(b"a", b"b"), [1]), KeyRange(b"a", b"b"))
    assert cbor2.loads(table.encode())[0] == 5, "as long as a host may go back"
    table.drop(table.create(8, KeyRange(b"a", b"b"), [1]), KeyRange(b"a", b"b"), 40)
    table.create(9, KeyRange(b"a", b"b"), [1])
    stored = (Path(__file__).parents[2] / "formats/directory-6.cbor").read_bytes()
    assert table.copy().encode() == stored
    assert (cbor2.loads(stored)[0], Table.decode(stored).allocation) == (6, table.allocation)
    assert (table.allocation.last_index, table.allocation.starts) == (40, {9: 40})
