from contextlib import ExitStack, closing

import pytest

from tests.sqlite.machines import Direct, Timed


@pytest.fixture
def make(tmp_path):
    with ExitStack() as stack:
        yield lambda group=1, kind=Direct: stack.enter_context(closing(kind(group, tmp_path)))


@pytest.fixture
def machine(make):
    (made := make()).propose(
        "CREATE TABLE t (id INTEGER PRIMARY KEY, v UNIQUE);; INSERT INTO t VALUES (1, 'a')"
    )
    return made


@pytest.fixture
def timed(make):
    return make(1, Timed)
