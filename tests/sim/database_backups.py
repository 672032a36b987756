"""Backups of the simulated database. They go to real files, and are restored into fresh state machines."""

import os
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from types import SimpleNamespace

import trio

from multiraft.backup import read_manifest
from multiraft.engine.host.saved import saved_chunks
from multiraft.ranges.backup import copy
from multiraft.ranges.backup.chain import Chain
from multiraft.ranges.machine.machine import RangeMachines
from multiraft.ranges.state.cleaner import Cleaner
from multiraft.ranges.state.shared import SharedState
from multiraft.runtime import system
from multiraft.testing.simulator.rows import MemoryRows


def make_deterministic(patch, world):
    async def inline(job, *arguments):
        await trio.lowlevel.checkpoint()
        return job(*arguments)

    patch.setattr(copy, "run_in_thread", inline)
    patch.setattr(copy, "os", SimpleNamespace(**vars(os) | {"urandom": world.random("backup ids").randbytes}))
    patch.setattr(system, "sync_all", lambda _: None)
    patch.setattr(system, "sync_data", lambda _: None)


@contextmanager
def backups(db, pause_s=0):
    """Yield a function that takes a backup on top of the previous one, and returns what that restores."""
    taken = [None]

    async def take():
        folder = Path(root, str(len(taken)))
        await db.backup(folder, base=taken[-1], pause_s=pause_s)
        taken.append(folder)
        return restored(folder)

    with TemporaryDirectory() as root:
        yield take


def restored(folder):
    (full := folder / "full").mkdir()
    Chain(folder).write_full(full)
    cleaner = Cleaner(rows := MemoryRows())
    cleaner._add = lambda _: None
    machines, manifest, found = RangeMachines(lambda: SharedState(rows, cleaner), {}), read_manifest(full), {}
    for saved in manifest.ranges:
        machine = machines(saved.group)
        machine.restore(chunk for _, chunk in saved_chunks(manifest.file(full, saved), saved))
        found |= {key: head.value for key, head in machine.keys.heads(b"", None)}
    return found
