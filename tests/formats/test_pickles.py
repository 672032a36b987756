"""Pickles of every release, as recorded by record_pickles.py, load whole."""

import lzma
import pickle

import pytest

from tests.formats.record_pickles import field_names
from tests.formats.test_releases import FIXTURES, RELEASES


def recorded(release):
    return pickle.loads(lzma.decompress((FIXTURES / f"{release}.pickles.xz").read_bytes()))


@pytest.mark.parametrize("release", RELEASES)
def test_classes_are_found_and_have_all_fields(release):
    """A class that moves needs a line in `moved.MOVED`, and one with a new field `@gained_fields`."""
    for path, (names, data) in recorded(release).items():
        loaded = pickle.loads(data)
        assert [getattr(loaded, name) for name in names] == names, path
        assert [name for name in field_names(type(loaded)) if not hasattr(loaded, name)] == [], path


def test_later_fields_get_their_defaults():
    loaded = {path.rpartition(".")[2]: pickle.loads(data) for path, (_, data) in recorded("56a5f20c").items()}
    assert (loaded["ClusterConfig"].peers, loaded["ClusterConfig"].ranges) == ((), "auto")
    assert loaded["Settings"].idempotency_s == 86_400
    assert not loaded["HostHealth"].stopped_replicas
    assert loaded["HostStatistics"].functions == {}
