"""A lane's window fills a link of any width and length, and leaves no long queue on it."""

from heapq import heappop, heappush

import pytest

from multiraft.transport.window import BYTES_FIRST, Window

PIECE = 16 << 10


class Path:
    """A link with a queue of any length, and senders that always have more. They begin a second apart."""

    def __init__(self, bytes_s, trip_s, lanes=1):
        self.bytes_s, self.trip_s, self.windows = bytes_s, trip_s, [Window() for _ in range(lanes)]
        self.now = self.free_at = 0.0
        self.pongs = [(lane + trip_s, lane, each.ping(lane)) for lane, each in enumerate(self.windows)]

    def run(self, seconds):
        """Returns the part of the link that was used, and the longest wait in its queue."""
        sent, began, longest_s = 0, self.now, 0.0
        while self.now < began + seconds:
            self.now, lane, position = heappop(self.pongs)
            (window := self.windows[lane]).answered(position, self.now)
            self.ping_if_due(lane)
            while window.room > 0:
                window.sent, sent = window.sent + PIECE, sent + PIECE
                self.free_at = max(self.free_at, self.now) + PIECE / self.bytes_s
                self.ping_if_due(lane)
            longest_s = max(longest_s, self.free_at - self.now)
        return sent / (self.now - began) / self.bytes_s, longest_s

    def ping_if_due(self, lane):
        if (window := self.windows[lane]).sent >= window.ping_at:
            heappush(self.pongs, (max(self.free_at, self.now) + self.trip_s, lane, window.ping(self.now)))


@pytest.mark.parametrize("trip_s", [0.001, 0.06, 0.3])
@pytest.mark.parametrize("bytes_s", [250e3, 2e6, 12.5e6])
def test_it_fills_the_link_with_a_short_queue(bytes_s, trip_s):
    path = Path(bytes_s, trip_s)
    path.run(5)
    used, longest_s = path.run(60)
    assert used > 0.97
    assert longest_s < 0.5 + 2 * trip_s * (trip_s > 0.1)


@pytest.mark.parametrize(
    ("bytes_s", "lanes", "most_s"), [(2e6, 2, 0.2), (2e6, 4, 0.2), (12.5e6, 8, 0.3), (5e5, 4, 1)]
)
def test_the_lanes_of_several_hosts_do_not_outbid_each_other(bytes_s, lanes, most_s):
    path = Path(bytes_s, 0.002, lanes)
    path.run(15)
    used, longest_s = path.run(120)
    assert used > 0.97
    assert longest_s < most_s


def test_it_opens_as_fast_as_tcp_does():
    path = Path(125e6, 0.06)
    path.run(6 * 0.06)
    assert path.windows[0].size >= 10 * BYTES_FIRST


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
