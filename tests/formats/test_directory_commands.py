"""Entries of the directory group's log that no recorded data directory has."""

from multiraft import Entry, KeyRange
from multiraft.cluster.machine.machines import Directory

RESTORED = bytes.fromhex("840168726573746f726564818240416d8107")
REPORT_WITH_PARENT = bytes.fromhex("84016667726f7570738186094166416d82000180808107")


def test_the_ranges_of_a_restored_cluster_replay():
    directory = Directory()
    assert directory.apply([Entry(1, 1, RESTORED)]) == [None]
    found = directory.table.allocation
    assert (found.explicit, found.vacant, found.created) == (False, [KeyRange(b"m")], {7})
    assert directory.apply([Entry(2, 1, REPORT_WITH_PARENT)]) == [
        "the ranges around group 9 have changed since its report"
    ]
