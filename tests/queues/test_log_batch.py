"""What waits for the disk."""

from __future__ import annotations

from functools import partial

import pytest

from multiraft.engine.scheduler import scheduler
from multiraft.messages import MessageType, Run
from tests.scheduler.bench_host import Answer, BenchHost

ENTRY = b"x" * 1000


def test_what_others_send_is_bounded_while_the_disk_hangs(monkeypatch: pytest.MonkeyPatch) -> None:
    """The leaders have a quorum without this host, and go on. What is left out comes again."""
    monkeypatch.setattr(scheduler, "LOG_BYTES_WAITING_MAX", 10_000)
    host = BenchHost()
    groups = [host.create(number, hosts=3) for number in range(1, 11)]

    def send(index: int) -> None:
        run = Run.of([ENTRY], first=index + 1, term=2, origin=2, sequence=index)
        for group in groups:
            log_term = 1 if index == 1 else 2
            host.hear(group, 2, MessageType.APP, term=2, log_term=log_term, index=index, runs=(run,))
        host.passes()

    for group in groups:
        host.hear(group, 2, MessageType.HEARTBEAT, term=2)
    host.settle()
    for index in range(1, 50):
        send(index)
    (last,) = {group.raft.last_index for group in groups}
    assert len(groups) * (last - 1) * len(ENTRY) <= 30_000
    host.settle()
    send(last)
    assert {group.raft.last_index for group in groups} == {last + 1}


def test_a_group_is_removed_behind_what_the_pass_has_of_it() -> None:
    """One that waited for the end of a group that it took in is removed within a pass. That may just have
    gathered something for its log."""
    host = BenchHost()
    group, gone = host.create(), Answer()
    host.scheduler.call_soon(partial(host.scheduler._log.record_meta, group))
    host.scheduler.call_soon(partial(host.registry.remove_group, group.id, gone))
    host.settle()
    assert (gone.told, gone.error) == (True, None)
    assert not BenchHost(host.power_cut()).scheduler.groups
