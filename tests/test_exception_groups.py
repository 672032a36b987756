"""Plain exceptions in place of groups."""

import pytest
import trio

from multiraft.runtime.exception_groups import bare, ungrouped


def test_the_first_error_keeps_its_cause_and_names_the_others():
    first, cause = ValueError("first"), OSError()
    first.__cause__ = cause
    with pytest.raises(ValueError, match="first") as raised, ungrouped():
        raise ExceptionGroup("", [ExceptionGroup("", [first]), KeyError("second")])
    assert raised.value is first
    assert (first.__cause__, first.__notes__) == (cause, ["also raised: KeyError('second')"])


async def test_a_cancellation_counts_only_without_another_error():
    with trio.move_on_after(0), pytest.raises(trio.Cancelled) as raised:
        await trio.lowlevel.checkpoint()
    cancelled, error = raised.value, ValueError()
    assert bare(BaseExceptionGroup("", [cancelled, error])) is error
    assert bare(BaseExceptionGroup("", [cancelled, cancelled])) is cancelled
