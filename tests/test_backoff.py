from multiraft.backoff import Backoff, pause_after


def test_pauses_double_up_to_the_longest():
    backoff = Backoff(0.5, 3)
    assert [backoff.failed() for _ in range(5)] == [0.5, 1, 2, 3, 3]
    assert [pause_after(failures, 0.5, 3) for failures in (1, 2, 3, 4, 10**6)] == [0.5, 1, 2, 3, 3]


def test_upcoming_pause_changes_only_with_a_failure_or_a_reset():
    backoff = Backoff(1, 8)
    assert (backoff.upcoming, backoff.upcoming) == (1, 1)
    backoff.failed(100)
    assert (backoff.upcoming, backoff.failures, backoff.until) == (2, 1, 101)
    backoff.reset()
    assert backoff == Backoff(1, 8)


def test_late_failure_counts_as_the_first():
    backoff = Backoff(1, 8, reset_after=10)
    assert [backoff.failed(now) for now in (0, 10.5, 22.5, 23)] == [1, 2, 1, 2]
    assert backoff.until == 25
