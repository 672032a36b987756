"""The configuration of a benchmark's hosts: `multiraft bench` checks it, and they use it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from multiraft.config import HostConfig, config_from
from multiraft.types import ReadMode

TRANSACTION_MODES = ("put", "transfer", "hot-key")
"""Modes that run on the key-value store, as the YCSB workloads do."""
WRITE_EVERY = {"write": 1, "mixed": 2, "read": 0, "lease-read": 0, "idle": 0}
"""One of so many operations of a task is a write; 0: none."""
OWN_SETTINGS = ("listen", "advertise", "http", "http_advertise", "data_dir", "http_tls")
"""With `--served`, `--set` cannot change these: the clients would not reach the hosts."""
WORKLOAD = "workload"
"""The mode of a run with `--workload`."""


def host_config(data_dir: str, mode: str, settings: Mapping[str, Any]) -> HostConfig:
    """The configuration of a benchmark's host. Raises: ConfigError."""
    values = {
        "data_dir": data_dir,
        "listen": "127.0.0.1:0",
        "cluster_id": "bench",
        "read_mode": ReadMode.LEASE if mode == "lease-read" else ReadMode.QUORUM,
        "drain_s": 1.0,
    }
    return config_from({**values, **settings})
