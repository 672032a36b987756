"""Whether the files of a per-group backup are complete and fit together, for every small set of ranges."""

from contextlib import closing
from itertools import combinations, combinations_with_replacement

import pytest

from multiraft.backup import INDEX, BackupIndex, SavedRange, file_of, groups_in
from multiraft.engine.host.saved import RangeFile, complete_groups, overlapping, why_incomplete
from multiraft.runtime import system

KEYS = [b"", b"b", b"c"]


@pytest.mark.parametrize("count", [1, 2, 3])
def test_a_gap_an_overlap_or_a_missing_group_is_always_noticed(tmp_path, monkeypatch, count):
    monkeypatch.setattr(system, "sync_data", lambda _: None)
    groups = frozenset(range(1, count + 1))
    for spans in combinations_with_replacement(combinations([*KEYS, None], 2), count):
        for group, span in enumerate(reversed(spans), 1):  # ids are not in key order
            with closing(
                RangeFile(file_of(tmp_path, group), SavedRange(group, *span, 0, 0, False, 0), 2)
            ) as file:
                file.finish()
        owners = [sum(start <= key and (end is None or key < end) for start, end in spans) for key in KEYS]
        assert (overlapping(groups_in(tmp_path)) is not None) == (max(owners) > 1), spans
        if max(owners) > 1:
            continue
        for index, is_complete in [
            (BackupIndex(groups, all_keys=True), all(owners)),
            (BackupIndex(groups | {9}), False),
            (BackupIndex(groups), True),
        ]:
            (tmp_path / INDEX).write_bytes(index.encode())
            assert (why_incomplete(tmp_path) is None) == bool(complete_groups(tmp_path)) == is_complete, spans
        assert (why_incomplete(tmp_path, all_keys=True) is None) == all(owners), spans
