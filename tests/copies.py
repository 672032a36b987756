"""A copy of a running host's files, which stands for a crash."""

import shutil
from pathlib import Path


def copy_running(source, target, *ignored):
    """`log-end` is read first. A later one could name batches that the copy of the log lacks."""
    notes = {path.relative_to(source): path.read_bytes() for path in Path(source).glob("log-end")}
    notes |= {path.relative_to(source): path.read_bytes() for path in Path(source).glob("*/log-end")}
    shutil.copytree(source, target, ignore=shutil.ignore_patterns(*ignored))
    for name, data in notes.items():
        Path(target, name).write_bytes(data)
