from contextlib import ExitStack, closing

import pytest

from tests.sqlite.machines import Direct


@pytest.fixture
def make(tmp_path):
    with ExitStack() as stack:
        yield lambda group=1: stack.enter_context(closing(Direct(group, tmp_path)))


@pytest.fixture
def machine(make):
    (made := make()).propose(
        "CREATE TABLE t (id INTEGER PRIMARY KEY, v UNIQUE);; INSERT INTO t VALUES (1, 'a')"
    )
    return made
