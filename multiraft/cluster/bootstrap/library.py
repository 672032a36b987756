"""Keeps a host from running its machines with another `library_version` than its cluster's."""

from __future__ import annotations

import os
from contextlib import suppress
from functools import partial
from math import inf
from pathlib import Path
from typing import Final

import attrs
import trio

from multiraft.cluster.bootstrap.identity import ANSWER_S, why_other_library
from multiraft.cluster.bootstrap.labels import record
from multiraft.cluster.machine.machines import guarded
from multiraft.cluster.routing.router import Router
from multiraft.engine.host.host import Host
from multiraft.errors import ClusterMismatch, ConfigError, MultiraftError
from multiraft.interfaces import StateMachine
from multiraft.label import Label
from multiraft.runtime.library_version import are_alike, library_of, writer_of
from multiraft.runtime.tasks import run_each
from multiraft.runtime.threads import run_in_thread

AGAIN_S: Final = 1.0


class LibraryGuard:
    """Replicas that apply an entry with different versions of a library can differ, and nothing shows it.

    The label names the cluster's version. A class shows its own before the host opens. Any other factory does
    with its first machine, which is refused before it gets an entry.

    Args:
        wanted: The setting `library_version`, by which an operator changes the cluster's.
    """

    def __init__(self, label: Label, data_dir: str, wanted: str | None) -> None:
        self._data_dir, self._is_told = data_dir, wanted is not None
        self._library = wanted or label.library
        """What machines must have. Empty: nobody knows yet."""
        self._is_labelled = bool(self._library)
        self._host: Host | None = None
        self._refusal: ConfigError | None = None
        self._token, self._changed = trio.lowlevel.current_trio_token(), trio.Event()

    def check_factory(self, factory: object) -> None:
        """Before the host opens. Blocks. Raises: ConfigError."""
        while isinstance(factory, partial):
            factory = factory.func
        if isinstance(factory, type):
            self._meet(factory)
        if not self._is_labelled:
            self._check_old_files()

    def _check_old_files(self) -> None:
        """A label of 0.7 or earlier names no library, but SQLite's files do. A lone host may go on."""
        files = [*Path(self._data_dir, "sqlite").glob("*.sqlite3")]
        if files and Path(self._data_dir, "met.json").exists():
            import sqlite3

            found = writer_of(str(max(files, key=os.path.getmtime)))
            if found not in (None, sqlite3.sqlite_version):
                raise self._refuse(f"SQLite {found}", self._library or f"SQLite {sqlite3.sqlite_version}")

    def wrap(self, machine: StateMachine) -> StateMachine:
        """For each new machine, in any thread. Raises: ConfigError."""
        self._meet(type(machine))
        return guarded(machine)

    def _meet(self, kind: type) -> None:
        if own := library_of(kind):
            required = self._library or ("" if self._host is None else self._host.upper.label.library)
            if not are_alike(required, own):
                raise self._refuse(required, own)
            if own != self._library:
                self._library = own
                self._token.run_sync_soon(self._wake)

    def _refuse(self, required: str, own: str) -> ConfigError:
        self._refusal = ConfigError(
            "library_version",
            f"the cluster in {self._data_dir} runs {required}, and this host has {own}, so replicas would "
            f"differ. Install {required} here. To change the version, stop all hosts first, and then start "
            f"each with --library-version '{own}': see docs/upgrading.md",
        )
        self._token.run_sync_soon(self._wake)
        return self._refusal

    def _wake(self) -> None:
        self._changed.set()

    def attach(self, host: Host, label: Label) -> None:
        """Once the host is open. Raises: ConfigError if one of its machines was refused."""
        if self._refusal is not None:
            raise self._refusal
        self._host = host
        host.upper.attach_label(attrs.evolve(label, library=self._library))

    async def check_change(self, router: Router) -> None:
        """A rolling deploy must end at its first host. Raises: ClusterMismatch."""
        if self._is_told:
            await _compare(router, set())

    async def run(self, router: Router) -> None:
        """Compare the version with each other host's, once. Raises: ConfigError, ClusterMismatch."""
        host, compared = router.host, set[str]()
        while True:
            changed = self._changed = trio.Event()
            if self._refusal is not None:
                raise self._refusal
            if self._library not in ("", host.upper.label.library):
                host.upper.attach_label(attrs.evolve(host.upper.label, library=self._library))
                await run_in_thread(record, host.upper.label, self._data_dir)
            is_done = not self._library or await _compare(router, compared)
            # Unless it has asked by then, a host's first proposals lack what only this release knows.
            is_done &= host.upper.engine.are_all_upgraded()
            with trio.move_on_after(inf if is_done else AGAIN_S):
                await changed.wait()


async def _compare(router: Router, compared: set[str]) -> bool:
    """Returns whether all hosts are among the `compared` now. Raises: ClusterMismatch."""
    host, mismatches = router.host, list[str]()

    async def ask(address: str) -> None:
        with suppress(MultiraftError):
            reason = await why_other_library(host, address)
            if router.table.host(host.met(address)) is not None:  # a stranger may have a dead host's address
                compared.add(address)
                mismatches.extend(filter(None, [reason]))

    others = {each.address for each in router.table.hosts.values()} - {host.address}
    await run_each(ask, sorted(others - compared), ANSWER_S)
    if mismatches:
        raise ClusterMismatch(mismatches[0])
    return others <= compared
