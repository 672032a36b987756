"""Whether the system lets this process have what a host needs.

Where it does not, it ends the host later, under load, and mostly without a word. So it is said at the start.
"""

from __future__ import annotations

import resource
from typing import Final

from multiraft.cli.scratch import MEMORY_FILE_SYSTEMS, file_system_type
from multiraft.errors import MultiraftError
from multiraft.logs import get_logger
from multiraft.runtime.cgroups import memory_bytes

FILES_MIN: Final = 128
"""Files of the log and the store, and a few connections."""
ADDRESSES_MIN: Final = 768 << 20
"""With less RocksDB ends the process when it starts its threads."""
MEMORY_MIN: Final = 256 << 20
"""The interpreter, the store's cache, and tables that are still to be written out."""

log = get_logger("multiraft")


def check_limits(data_dir: str) -> None:
    """Warn of what will end a host some day.

    Raises:
        MultiraftError: A host cannot run with that. It says which limit is to be raised.
    """
    files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if files != resource.RLIM_INFINITY and files < FILES_MIN:
        raise MultiraftError(
            f"this process may open {files} files, and a host needs {FILES_MIN} at least: raise the limit "
            "(`ulimit -n`, or LimitNOFILE= of its service)"
        )
    addresses, _ = resource.getrlimit(resource.RLIMIT_AS)
    if addresses != resource.RLIM_INFINITY and addresses < ADDRESSES_MIN:
        raise MultiraftError(
            f"this process may address {addresses >> 20} MiB, and a host needs {ADDRESSES_MIN >> 20} at "
            "least: raise the limit (`ulimit -v`, or LimitAS= of its service)"
        )
    memory = memory_bytes()
    if memory < MEMORY_MIN:
        log.warning(
            f"less than {MEMORY_MIN >> 20} MiB of memory is available; the system may kill this host",
            mib=memory >> 20,
        )
    kind = file_system_type(data_dir)
    if kind in MEMORY_FILE_SYSTEMS:
        log.warning(
            "the data directory is in memory and will be lost when this machine restarts",
            data_dir=data_dir,
            file_system=kind,
        )
