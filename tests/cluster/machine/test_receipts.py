"""Receipts and vacant keys without a host, and their stored formats."""

import random
from itertools import product

import cbor2
import pytest

from multiraft import ConfigError, Entry, HostConfig, KeyRange, Member
from multiraft.cluster import ClusterConfig
from multiraft.cluster.machine.machines import NOT_MINE, Guarded, pack
from multiraft.cluster.model.allocation import Allocation
from multiraft.cluster.model.table import GroupRow, Refusal, Table
from multiraft.engine.groups.members import Change, Membership
from tests.cluster.tenant_fleet import Lists


def keyed(index, id_, time_ms):
    return Entry(index, 1, cbor2.dumps([2, b"k", b"k:1", id_, time_ms, time_ms + 5, 0]))


def test_results_depend_neither_on_batches_nor_on_snapshots_although_clocks_step_back():
    source = random.Random(1)
    entries = [keyed(at, b"%d" % source.randrange(6), at // 4 + source.randrange(8)) for at in range(300)]
    entries[::7] = [Entry(each.index, 1, pack(b"k", b"k:plain")) for each in entries[::7]]
    machine, results = Guarded(Lists()), []
    for entry in entries:
        results += machine.apply([entry])
        chunks, machine = machine.snapshot(), Guarded(Lists())
        machine.restore(chunks)
    assert Guarded(Lists()).apply(entries) == results
    assert 60 < len(machine.machine.items[b"k"]) < 250


class StoringLists(Lists):
    """Stores its receipts itself, as a durable machine does."""

    def __init__(self):
        super().__init__()
        self.receipts = {}

    def apply(self, entries):
        results = super().apply(entries)
        for entry, result in zip(entries, results, strict=True):
            if receipt := entry.receipt(result):
                kept = {k: v for k, v in self.receipts.items() if v.expires_ms > receipt.time_ms}
                self.receipts = kept | {receipt.id: receipt}
        return results

    def find_receipt(self, receipt_id):
        return self.receipts[receipt_id].data if receipt_id in self.receipts else None


@pytest.mark.parametrize("kind", [Lists, StoringLists])
def test_a_repeat_is_recognized_wherever_the_batches_end(kind):
    source = random.Random(1)
    entries = [keyed(at, b"%d" % source.randrange(6), at // 4) for at in range(300)]
    entries[::7] = [Entry(each.index, 1, pack(b"k", b"k:plain")) for each in entries[::7]]
    single = Guarded(Lists())
    expected = [result for entry in entries for result in single.apply([entry])]
    for size in (1, 2, 3, 10, 300):
        machine = Guarded(kind())
        results = [each for at in range(0, 300, size) for each in machine.apply(entries[at : at + size])]
        assert (results, machine.machine.items) == (expected, single.machine.items), size


@pytest.mark.parametrize("kind", [Lists, StoringLists])
def test_no_kind_of_request_reaches_a_key_outside_the_range(kind):
    """Its sender may have used the routing table from before a split."""

    def entry(index, key, has_id):
        data = key + b":1"
        return Entry(
            index, 1, cbor2.dumps([2, key, data, b"%d" % index, 0, 5, 0]) if has_id else pack(key, data)
        )

    keys = [b"a", b"b", b"c"]
    for batch in product(product(keys, (False, True)), repeat=3):
        machine = Guarded(kind())
        machine.key_range = KeyRange(b"b", b"c")
        results = machine.apply([entry(index, *each) for index, each in enumerate(batch, 1)])
        assert [each is NOT_MINE for each in results] == [key != b"b" for key, _ in batch]
        assert machine.machine.items.keys() <= {b"b"}
        assert [machine.query((key, key)) is NOT_MINE for key in keys] == [True, False, True]


def test_a_result_that_cannot_be_encoded_fails_the_call_and_not_the_group():
    machine = Guarded(Lists())
    machine.machine.apply = lambda _: [object()]
    for stored in machine.apply([keyed(2, b"a", 0), keyed(3, b"a", 0)]):
        with pytest.raises(TypeError, match="was applied"):
            stored.result_for(b"k:1")


def test_vacant_keys_agree_with_a_set():
    source, allocation, vacant = random.Random(1), Allocation(), set()
    for _ in range(2000):
        low, high = sorted(source.sample(range(13), 2))
        keys, wanted = KeyRange(bytes([low]), None if high == 12 else bytes([high])), {*range(low, high)}
        if source.random() < 0.2:
            allocation.vacate(keys)
            vacant |= wanted
        else:
            assert allocation.occupy(keys) == (wanted <= vacant)
            vacant -= wanted if wanted <= vacant else set()
        assert {key for key in range(12) if allocation.gap_at(bytes([key]))} == vacant


def tenants():
    table = Table()
    table.allocate([], (), explicit=True)
    table.register(9, "h:1", "")
    table.create(7, KeyRange(b"a", b"m"), [1])
    table.create(8, KeyRange(b"m"), [1])
    table.drop(8, KeyRange(b"m"))
    return table


def test_late_and_partial_reports_free_or_revive_nothing():
    table = tenants()
    for group, keys in ((7, KeyRange(b"a", b"c")), (8, KeyRange(b"m")), (9, KeyRange(b"p"))):
        table.report(GroupRow(group, keys, (0, 5), ()))
    assert [*table.groups] == [7]
    with pytest.raises(Refusal, match="overlaps"):
        table.create(10, KeyRange(b"c", b"d"), [1])
    with pytest.raises(Refusal, match="dropped"):
        table.create(8, KeyRange(b"m"), [1])


def test_stored_formats():
    members = [[1, "h:1", "voter"]]
    hosts, rows = [[1, 9, "h:1", "", [], "", 1.0, "up"]], [[7, b"a", b"m", [0, 0], members, [1]]]
    stored = cbor2.dumps([5, 1, hosts, rows, None, {}, [True, [[b"", b"a"], [b"m", None]], [7], [8]]])
    assert tenants().copy().encode() == Table.decode(stored).encode() == stored
    assert Change(seal=True).encode() == cbor2.dumps([7, None, [], None, [], None, 0, None, True])
    sealed = Membership({1: Member(1, "h:1")}).after(Change(seal=True).conf_change(), 4)
    stored = cbor2.dumps([7, 4, members, None, 0, [], None, [], 0, True])
    assert (sealed.encode(), Membership.decode(stored)) == (stored, sealed)
    machine = Guarded(Lists())
    assert [*machine.snapshot()] == [b"\xa0"]
    stored = [b"\0multiraft receipts\0\x9dA\xe7\x01" + cbor2.dumps([[b"id", b"data", b"k", 1, 2]]), b"\xa0"]
    machine.restore(stored)
    assert [*machine.snapshot()] == stored


@pytest.mark.parametrize("options", [{"ranges": "manual"}, {"ranges": "explicit", "boundaries": [b"m"]}])
def test_a_wrong_range_mode_is_refused(options):
    with pytest.raises(ConfigError, match="explicit"):
        ClusterConfig(host=HostConfig(data_dir="unused", listen="127.0.0.1:0"), **options)


def test_stored_format_of_leader_zones():
    table = Table()
    table.configure({"leader_zones": ["eu-1a", "eu-1b"]})
    stored = bytes.fromhex(
        "8505008080ab66636f70696573036c676f6e655f61667465725f73fb4072c000000000006d72656164795f6166746572"
        "5f73fb403e0000000000006c6172726976696e675f6d61781864687370726561645f73fb40468000000000006b73706c"
        "69745f62797465731a040000007073706c69745f6f7065726174696f6e73fb407f4000000000006d73706c69745f6166"
        "7465725f73fb402e0000000000006d6d657267655f61667465725f73fb4082c000000000006c6c65616465725f7a6f6e"
        "6573826565752d31616565752d316266706175736564f4"
    )
    assert table.encode() == stored
    assert Table.decode(stored).settings.leader_zones == ("eu-1a", "eu-1b")


def test_a_receipt_keeps_a_result_that_later_entries_of_the_batch_mutate():
    machine, state = Guarded(Lists()), []
    machine.machine.apply = lambda entries: [state.append(each.index) or state for each in entries]
    results = machine.apply([keyed(2, b"a", 0), keyed(3, b"b", 0)])
    assert [each.result_for(b"k:1") for each in results] == [[2], [2, 3]]
