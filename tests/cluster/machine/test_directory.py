"""Random commands for the directory group's machine, with repeats and reports that come late. Pure."""

from random import Random

import cbor2
import pytest

from multiraft import Entry, KeyRange, Member, Role
from multiraft.cluster.machine.machines import FORMAT, MOVE, Directory
from multiraft.cluster.model.table import GroupRow, HostState

KEYS = [b"", b"b", b"c", b"d", b"e"]
ADDRESSES = [f"h{number}:1" for number in range(5)]


def draw_row(random, groups):
    """A group's id fixes its first key."""
    group = random.choice(groups)
    keys = KeyRange(KEYS[group % 5], random.choice([*KEYS, None][group % 5 + 1 :][:2]))
    listed = enumerate(random.sample(ADDRESSES, random.randint(1, 3)), 1)
    members = tuple(Member(*each, random.choice([Role.VOTER, Role.LEARNER])) for each in listed)
    return GroupRow(group, keys, (random.choice([0, 0, 0, 1]), random.randrange(9)), members)


def draw(random, table, step):
    groups = [*table.groups, *range(1 + step // 8, 6 + step // 8)]
    row, numbers = draw_row(random, groups), [*table.hosts, table.last_number + 1]
    hosts = random.sample(numbers, random.randint(1, min(3, len(numbers))))
    keys, seen = [row.key_range.start, row.key_range.end], table.groups.get(row.id, row).target
    return random.choice(
        [
            [random.choice(["host", MOVE]), random.randint(1, 7), random.choice(ADDRESSES), ""],
            ["expect", [random.choice(ADDRESSES)]],
            ["state", hosts[0], random.choice(["up", "up", "draining", "gone"])],
            ["forget", hosts[0]],
            ["settings", {"copies": random.randint(1, 3), "arriving_max": random.randint(1, 3)}],
            ["explicit", []],
            ["create", row.id, *keys, hosts],
            ["drop", row.id, *keys],
            ["groups", [], [], [row.id]],
            ["united", [(random.choice(groups), row.encoded())]],
            ["target", row.id, hosts],
            *[["groups", [row.encoded()]], ["plan", [(row.id, seen, hosts)]]] * 2,
        ]
    )


def apply(directory, command):
    return directory.apply([Entry(1, 1, cbor2.dumps([FORMAT, *command]))])[0]


def view(table):
    """All that callers can see, including what is cached."""
    return (
        (table.hosts, table.groups, table.last_number, table.settings, table.united, table.allocation),
        ([*table.in_order()], table.places(), table.left, +table.arriving()),
        [table.carried_by(number) for number in range(table.last_number + 1)],
    )


def restored(chunks):
    directory = Directory()
    apply(directory, ["host", 99, "stale:1", ""])
    directory.restore(chunks)
    return directory


def check_step(before, after, name):
    ended = before.allocation.dropped | before.united.keys()
    assert ended <= after.allocation.dropped | after.united.keys()
    assert ended.isdisjoint(after.groups)
    assert all(number > before.last_number for number in after.hosts.keys() - before.hosts.keys())
    for number in before.hosts.keys() & after.hosts.keys():
        assert before.hosts[number].id in (0, after.hosts[number].id)
        assert name == "state" or before.hosts[number].state is after.hosts[number].state
    if name == "forget":
        assert not any(map(before.carried_by, before.hosts.keys() - after.hosts.keys()))
    for group in before.groups.keys() & after.groups.keys():
        old, new = before.groups[group], after.groups[group]
        assert new.stamp >= old.stamp
        assert len({*new.target} & after.hosts.keys()) == len(new.target)
        if name == "plan" and new != old:
            assert len(new.target) >= min(after.settings.copies, len(old.target or old.members))
            added = {*new.target} - {*old.target, *after.numbers(old.members).values()}
            assert all(after.hosts[number].state is HostState.UP for number in added)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
def test_a_replica_that_is_restored_before_each_command_agrees_with_one_that_is_not(seed):
    random, kept, log = Random(seed), Directory(), [["explicit", []]] if seed % 2 else []
    for command in log:
        apply(kept, command)
    for step in range(150):
        command = random.choice(log) if log and random.random() < 0.2 else draw(random, kept.table, step)
        log.append(command)
        before, captured = restored(kept.snapshot()).table, kept.snapshot()
        kept.changed.clear()
        result = apply(kept, command)
        other = restored(captured)  # encoded only now
        assert view(other.table) == view(before), command
        assert apply(other, command) == result, command
        assert view(kept.table) == view(other.table) == view(restored(kept.snapshot()).table), command
        check_step(before, kept.table, command[0])
        rows = {*before.groups.values()} ^ {*kept.table.groups.values()}
        assert {each.id for each in rows} <= kept.changed, command
        is_over = command[0] == "drop" and command[1] in {*before.allocation.dropped, *before.united}
        if isinstance(result, str) or is_over or (command[0] == "explicit" and not before.is_new):
            assert view(kept.table) == view(before), command


@pytest.mark.parametrize(
    ("epoch", "end", "is_taken"), [(0, b"c", False), (1, b"c", True), (1, b"d", True), (1, b"e", False)]
)
def test_only_a_restored_group_takes_vacant_keys_and_none_of_another_range(epoch, end, is_taken):
    directory = Directory()
    apply(directory, ["explicit", [(b"d", None)]])
    apply(directory, ["groups", [GroupRow(1, KeyRange(b"b", end), (epoch, 3), ()).encoded()]])
    table = directory.table
    assert (1 in table.groups, table.is_dropped(1)) == (is_taken, not is_taken)
    assert (table.allocation.gap_at(b"b") is None) == is_taken


def test_a_target_shrinks_by_no_plan_and_names_no_host_twice():
    directory = Directory()
    for number in (1, 2, 3):
        apply(directory, ["host", number, ADDRESSES[number], ""])
    apply(directory, ["groups", [GroupRow(1, KeyRange(), (0, 1), (Member(1, ADDRESSES[1]),)).encoded()]])
    apply(directory, ["settings", {"copies": 3}])
    assert apply(directory, ["plan", [(1, [], [1, 2, 3])]]) == [1]
    assert apply(directory, ["plan", [(1, [1, 2, 3], [1, 2])]]) == [], "although no replica has arrived yet"
    apply(directory, ["host", 2, ADDRESSES[3], ""])
    assert directory.table.groups[1].target == (1, 2)
