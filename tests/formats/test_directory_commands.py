"""Entries of the directory group's log that no recorded data directory has."""

from multiraft import Entry, KeyRange
from multiraft.cluster.machine.machines import Directory
from multiraft.cluster.model.table import Table

RESTORED = bytes.fromhex("840168726573746f726564818240416d8107")
UNSEALED = (
    "83016667726f75707382860740416d82000080808608416df68200008080",  # two ranges
    "85016667726f7570738080820708",  # both are to be dropped without a seal
    "85016464726f700740416d",  # the first is dropped
)
UNSEALED_TABLE = bytes.fromhex("88050080818608416df68200008080f6a084f4818240416d808107a2078240416d08f6")
REPORT_WITH_PARENT = bytes.fromhex("84016667726f7570738186094166416d82000180808107")


def test_the_ranges_of_a_restored_cluster_replay():
    directory = Directory()
    assert directory.apply([Entry(1, 1, RESTORED)]) == [None]
    found = directory.table.allocation
    assert (found.explicit, found.vacant, found.created) == (False, [KeyRange(b"m")], {7})
    assert directory.apply([Entry(2, 1, REPORT_WITH_PARENT)]) == [
        "the ranges around group 9 have changed since its report"
    ]


def test_the_keys_of_a_drop_without_a_seal_replay_and_are_saved():
    directory = Directory()
    directory.apply([Entry(index, 1, bytes.fromhex(each)) for index, each in enumerate(UNSEALED, 1)])
    assert b"".join(directory.snapshot()) == UNSEALED_TABLE
    assert Table.decode(UNSEALED_TABLE).allocation.unsealed == {7: KeyRange(b"", b"m"), 8: None}
