"""What a later version wrote is neither passed over nor taken for damage: it is named, and left as it is.

The store's own commands are in tests/kv, the small files of a data folder in test_state_file.py, hellos in
tests/transport.
"""

from __future__ import annotations

import cbor2
import pytest

from multiraft.engine.groups.formats import FORMAT
from multiraft.errors import CorruptRecord, LaterVersion
from multiraft.interfaces import SnapshotOffer
from multiraft.messages import ConfChange, EntryKind, Hello, MessageType, Run, Snapshot
from multiraft.storage import format as log_format
from multiraft.storage import snapshot_format
from tests.scheduler.bench_host import BenchHost

LATER = cbor2.dumps([FORMAT + 1, "whatever that is"])


def test_a_change_of_members_of_a_later_version_stops_its_group() -> None:
    """Others carry it out: passed over here, this member would go on with other voters than they."""
    host = BenchHost()
    group, other = host.create(7, hosts=3), host.create(8)
    change = Run.of([ConfChange(context=LATER).encode()], EntryKind.CONF_CHANGE_V2, first=2, term=2)
    behind = Run.of([b"x"], first=3, term=2, origin=2, sequence=1)
    host.hear(group, 2, MessageType.APP, term=2, index=1, log_term=1, commit=3, runs=[change, behind])
    host.settle()
    failed = str(group.status().failed)
    assert failed.startswith("group 7, entry 2: a later version of multiraft wrote this")
    assert "start this host with the version" in failed
    assert group.applied == 1
    (answer,) = host.propose(other, b"x")
    host.settle()
    assert answer.told
    assert answer.error is None


def test_a_leader_takes_no_change_that_it_does_not_know() -> None:
    host = BenchHost()
    group = host.create(7, hosts=3)
    host.elect(group)
    last = group.raft.last_index
    asked = Run.of([ConfChange(context=LATER).encode()], EntryKind.CONF_CHANGE_V2, origin=2, sequence=1 << 40)
    host.hear(group, 2, MessageType.APP_RESP, term=group.raft.term, index=last)
    host.settle()
    host.hear(group, 2, MessageType.PROP, term=group.raft.term, runs=[asked])
    host.settle()
    assert group.failed is None
    assert group.raft.last_index == last


def test_a_snapshot_with_members_of_a_later_version_stops_its_group() -> None:
    host = BenchHost()
    group = host.create(7, hosts=3)
    host.hear(group, 2, MessageType.HEARTBEAT, term=2, commit=1)
    host.settle()
    snapshot = Snapshot(100, 2, group.log.snapshot_point.conf_state, LATER)
    with pytest.raises(LaterVersion):
        host.scheduler.snapshot_sink(
            Hello("c", 2, 1, "h2:1"), SnapshotOffer(7, 0, 2, 1, 2, snapshot, 10, b"d")
        )
    assert "a later version of multiraft" in str(group.status().failed)


def test_a_log_of_a_later_version_is_left_to_that(monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as later:
        later.setattr(log_format, "FORMAT_VERSION", 3)
        host = BenchHost()
        host.create(7)
        files = host.power_cut()
    with pytest.raises(CorruptRecord, match=r"format 3 is not known .* start this host with the version"):
        BenchHost(files)


def test_a_snapshot_file_of_a_later_version_stops_its_group(monkeypatch: pytest.MonkeyPatch) -> None:
    """Left out as if it were damaged, an older one might pass for the newest state."""
    host = BenchHost(snapshot_interval_entries=5, snapshot_keep_entries=0)
    group = host.create(7)
    host.tick(30)
    with monkeypatch.context() as later:
        later.setattr(snapshot_format, "SNAPSHOT_VERSION", 2)
        for _ in range(12):
            host.propose(group, b"x")
            host.settle()
    assert group.snapshot_index > 1
    again = BenchHost(host.power_cut())
    assert "snapshot format 2 is not known" in str(again.scheduler.groups[7].status().failed)
