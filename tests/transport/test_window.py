"""A lane's window fills a link of any width and length, and leaves no long queue on it."""

from collections import deque

import pytest

from multiraft.transport.window import BYTES_FIRST, Window

PIECE = 16 << 10


class Path:
    """A link with a queue of any length, and a sender that always has more."""

    def __init__(self, bytes_s, trip_s):
        self.bytes_s, self.trip_s, self.window = bytes_s, trip_s, Window()
        self.now = self.free_at = 0.0
        self.pongs = deque([(trip_s, self.window.ping(0.0))])

    def run(self, seconds):
        """Returns the part of the link that was used, and the longest wait in its queue."""
        window, before, began, longest_s = self.window, self.window.sent, self.now, 0.0
        while self.now < began + seconds:
            while window.room > 0:
                window.sent += PIECE
                self.free_at = max(self.free_at, self.now) + PIECE / self.bytes_s
                self.ping_if_due()
            longest_s = max(longest_s, self.free_at - self.now)
            self.now, position = self.pongs.popleft()
            window.answered(position, self.now)
            self.ping_if_due()
        return (window.sent - before) / (self.now - began) / self.bytes_s, longest_s

    def ping_if_due(self):
        if self.window.sent >= self.window.ping_at:
            after = self.pongs[-1][0] if self.pongs else 0.0
            at = max(after, max(self.free_at, self.now) + self.trip_s)
            self.pongs.append((at, self.window.ping(self.now)))


@pytest.mark.parametrize("trip_s", [0.001, 0.06, 0.3])
@pytest.mark.parametrize("bytes_s", [250e3, 2e6, 12.5e6])
def test_it_fills_the_link_with_a_short_queue(bytes_s, trip_s):
    path = Path(bytes_s, trip_s)
    path.run(5)
    used, longest_s = path.run(60)
    assert used > 0.97
    assert longest_s < 0.5 + 2 * trip_s * (trip_s > 0.1)


def test_it_opens_as_fast_as_tcp_does():
    path = Path(125e6, 0.06)
    path.run(5 * 0.06)
    assert path.window.size >= 10 * BYTES_FIRST


def test_it_follows_a_link_that_narrows_and_widens():
    path = Path(50e6, 0.01)
    path.run(2)
    path.bytes_s = 2e6
    path.run(8)
    assert path.run(5)[1] < 0.3
    path.bytes_s = 50e6
    path.run(1)
    assert path.run(2)[0] > 0.95


def test_a_delay_that_others_cause_does_not_starve_it():
    path = Path(2e6, 0.01)
    path.run(5)
    path.trip_s = 0.6
    path.run(15)
    assert path.run(30)[0] > 0.9


def test_a_lane_with_little_to_send_keeps_its_window():
    window = Window()
    for second in range(100):
        window.sent = window.ping_at
        window.answered(window.ping(second), second + 0.01)
    assert window.size == BYTES_FIRST
