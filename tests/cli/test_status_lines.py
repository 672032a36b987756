"""Single lines of `multiraft status` and `multiraft cluster status`."""

from urllib.parse import quote_from_bytes

import pytest

from multiraft.cli.status import _functions, key_range
from multiraft.cluster.planning.status import _hot


@pytest.mark.parametrize("key", [b"\xdb\x01", b"\x1b[2J", b"5%", "a/é".encode()])
def test_a_hot_key_is_escaped_like_the_bounds_of_ranges(key):
    bound = key_range(1, {"start": quote_from_bytes(key, safe=""), "end": None}).split('"')[1]
    assert f"the key '{bound}'" in _hot(1, key)


@pytest.mark.parametrize(
    ("host", "shown"),
    [
        ({"version": "0.4.0", "older": False}, "being checked"),
        ({"version": None, "older": True}, "do not change them yet"),
        ({"version": None, "older": False}, "do not change them yet"),
        (None, "do not change them yet"),
    ],
)
def test_only_a_host_that_may_be_older_causes_a_warning_about_functions(host, shown):
    whole = host and {"hosts": [{"address": "a:1", **host}]}
    assert _functions(["a:1"], whole) == {"functions": f"{shown}; waiting for a:1"}
    assert _functions([], whole) == {"functions": "safe to change"}
