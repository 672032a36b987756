"""A copy of a running host's files, which stands for a crash."""

import shutil
from pathlib import Path

ATTEMPTS = 20


def copy_running(source, target, *ignored):
    """Start again if a file is renamed or deleted meanwhile: the copy could lack it under both names."""
    for attempts_left in reversed(range(ATTEMPTS)):
        try:
            _copy(source, target, ignored)
        except shutil.Error as error:
            if not attempts_left or not all("[Errno 2]" in why for _, _, why in error.args[0]):
                raise
            shutil.rmtree(target)
        else:
            return


def _copy(source, target, ignored):
    """`log-end` is read first. A later one could name batches that the copy of the log lacks."""
    notes = {path.relative_to(source): path.read_bytes() for path in Path(source).glob("log-end")}
    notes |= {path.relative_to(source): path.read_bytes() for path in Path(source).glob("*/log-end")}
    shutil.copytree(source, target, ignore=shutil.ignore_patterns(*ignored))
    for name, data in notes.items():
        Path(target, name).write_bytes(data)
