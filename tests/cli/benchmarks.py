"""`multiraft bench` on a machine of any speed."""

from tests.cli.helpers import multiraft


def bench_until(is_enough, *options, seconds=0.5):
    """Repeat `bench --json` with longer windows until `is_enough` accepts its object. Returns the result."""
    for window_s in (seconds, 4 * seconds, 16 * seconds, 64 * seconds):
        result = multiraft("bench", *options, "--seconds", window_s, "--json", timeout_s=200)
        assert result.status == 0, result
        if is_enough(result.last_object()):
            return result
    raise AssertionError(f"not enough in {window_s} s: {result}")
