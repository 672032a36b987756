"""The part of `check_machine` that calls a durable machine from the threads that a host uses."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from functools import partial
from typing import Final

from multiraft.interfaces import StateMachine
from multiraft.testing.starts import Lines
from multiraft.types import Entry

LOCKED_S: Final = 0.05
"""A `sync` that takes longer may be waiting for `apply`, which then continues."""


def check_threads(machine: StateMachine, entries: list[Entry]) -> None:
    """The machine is empty, and is left so."""
    if machine.blocking:
        check, rule = _in_worker, "A host makes a blocking machine in one thread, and calls it in another"
    elif machine.snapshot_on_demand:
        check = _beside_sync
        rule = (
            "With snapshot_on_demand, a host calls sync in another thread during apply. Set blocking = True"
        )
    else:
        return
    try:
        with ThreadPoolExecutor(1) as worker:
            check(machine, partial(machine.apply, entries), worker)
            worker.submit(machine.discard).result()
    except Exception as error:
        raise AssertionError(f"{type(error).__name__}: {error}\n{rule}") from error


def _in_worker(machine: StateMachine, apply: Callable[[], object], worker: ThreadPoolExecutor) -> None:
    worker.submit(apply).result()
    worker.submit(machine.sync).result()


def _beside_sync(machine: StateMachine, apply: Callable[[], object], worker: ThreadPoolExecutor) -> None:
    def sync(_: int) -> None:
        if syncs[-1].done():
            syncs.append(worker.submit(machine.sync))
            wait(syncs[-1:], LOCKED_S)

    wait(syncs := [worker.submit(machine.sync)])
    Lines(sync).run(apply)
    for each in syncs:
        each.result()
