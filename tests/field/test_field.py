"""Each failure scenario is a test. Select one with `-k NAME`."""

from contextlib import closing

import pytest

from tests.field.lab import Lab
from tests.field.registry import find_mishaps

SCENARIOS = [
    pytest.param(each.case, id=name, marks=[pytest.mark.release] * each.release)
    for name, each in find_mishaps().items()
]


@pytest.mark.waits
@pytest.mark.parametrize("scenario", SCENARIOS)
def test_it_ends_as_it_should(scenario, record_property):
    with closing(Lab()) as lab:
        record_property("outcome", scenario(lab))
