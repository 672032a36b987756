"""What one run of a benchmark is to measure."""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager
from typing import Any

import attrs

from multiraft.cli.admin import Api
from multiraft.cli.lab.bench_config import TRANSACTION_MODES
from multiraft.cli.lab.faults import Faults
from multiraft.cli.lab.hosts import Hosts, open_hosts
from multiraft.cli.lab.ycsb import MODE
from multiraft.runtime.rocksdb import require_rocksdb


@attrs.frozen
class Plan:
    """What was asked for."""

    mode: str
    hosts: int
    groups: int
    payload: int
    inflight: int
    seconds: float
    warmup: float
    settings: dict[str, Any]
    """Fields of `HostConfig` that are not to have their defaults."""
    rate: float | None = None
    """Operations a second that start at random moments; None: closed loops."""
    forwarded: bool = False
    faults: Faults = attrs.field(factory=Faults)
    records: int = 0
    """Of the key-value store, before a workload of YCSB begins."""
    code: tuple[str, ...] = ()
    """`--machines` and `--proposal`, if either is given."""
    age: int = 0
    """Writes over all hosts before the measurement."""
    clients: int = 0
    """Processes that send the load over the network, with `--served` or `--connect`. 0: it starts inside."""
    workload: str = ""
    """`MODULE:NAME` of the user's call, in the mode `WORKLOAD`."""
    connect: tuple[Api, ...] = ()
    """Hosts of a running cluster. Only the run finds out how many `hosts` and `groups` it has."""
    credentials: tuple[str, ...] = ()
    """The options with which another command reaches it."""

    @property
    def is_on_store(self) -> bool:
        """Whether it is a built-in load on the database."""
        return self.mode.startswith(MODE) or self.mode in TRANSACTION_MODES

    @property
    def machines(self) -> str:
        return self.code[0] if self.code else ""

    def open_hosts(self, data_dir: str | None) -> AbstractAsyncContextManager[Hosts]:
        program = "machine_host" if self.code else "ycsb_host" if self.is_on_store else "bench_host"
        if program == "ycsb_host":
            require_rocksdb()
        first = {"mode": self.mode, "payload": self.payload, "settings": self.settings}
        return open_hosts(data_dir, f"multiraft.cli.lab.{program}", self.code, **first)
