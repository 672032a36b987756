"""A host survives a bug in serving a request, and only logs it. Tests must still notice."""

from contextlib import contextmanager
from types import SimpleNamespace

import pytest

from multiraft.engine.host import unexpected
from multiraft.ranges.machine import evaluator


@contextmanager
def nothing_unexpected():
    """Yields the exceptions that hosts of this process log. The first that is left is raised at the end."""
    errors = []
    log = SimpleNamespace(exception=lambda _, exc_info: errors.append(exc_info))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(unexpected, "log", log)
        patch.setattr(evaluator, "log", log)
        yield errors
    if errors:
        raise errors[0]
