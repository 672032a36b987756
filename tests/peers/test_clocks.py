"""One wrong wall clock is outvoted and named."""

from types import SimpleNamespace

import attrs
import pytest

from multiraft.engine.peers.clocks import PROBE, REPLY, Clocks
from multiraft.messages import Hello

YEAR = 365 * 86400
EPOCH = 1_800_000_000


class Node:
    """A real `Clocks`, with the part of `Questions` that it uses."""

    def __init__(self, network, number, skew):
        self.network, self.skew, self.hears = network, skew, {}
        self.hello = Hello("c", number + 1, 1, f"h:{number}")
        self.clocks = Clocks(self.hello, network, self, self)

    def time(self):
        return EPOCH + self.network.time + self.skew

    def knows(self, address):
        return address in self.network.nodes

    def neighbours(self):
        return [
            SimpleNamespace(address=address, host_id=node.hello.host_id, connected=True, protocol=8)
            for address, node in self.network.nodes.items()
            if node is not self
        ]

    def tell(self, address, topic, body):
        self.network.time += self.network.delay if topic == REPLY else 0
        self.network.nodes[address].hears[topic](self.hello, body)


class Network:
    def __init__(self, *skews):
        self.time = self.delay = 0
        self.nodes = {f"h:{number}": Node(self, number, skew) for number, skew in enumerate(skews)}
        for node in self.nodes.values():
            for other in self.nodes.values():
                node.clocks.peer_up(attrs.evolve(other.hello, time_ms=other.time() * 1000))

    def now(self):
        return self.time

    def errors(self):
        return [node.clocks.now_ms() / 1000 - EPOCH - self.time for node in self.nodes.values()]

    def outliers(self):
        self.time += 10
        for node in self.nodes.values():
            node.clocks.poll()
        return [node.clocks.outliers for node in self.nodes.values()]


@pytest.mark.parametrize("skews", [(0, 0, YEAR), (0, -YEAR, 0), (0, 5), (YEAR, 0, -60), (0, 0, 0, 9, 9)])
def test_outliers_are_corrected_from_the_hello_on_and_named(skews):
    network = Network(*skews)
    assert network.errors() == [0] * len(skews)
    assert network.outliers() == [{f"h:{n}": skew for n, skew in enumerate(skews) if skew}] * len(skews)


def test_small_differences_are_left_alone():
    network = Network(0, 1, -1)
    assert network.outliers() == [{}] * 3
    assert network.errors() == [0, 1, -1]


def test_a_step_is_corrected_without_a_round_trip():
    network = Network(0, 0, 0)
    network.nodes["h:1"].skew = YEAR
    assert network.errors() == [0, 0, 0]


def test_time_follows_when_all_clocks_are_set_right():
    network = Network(YEAR, YEAR, YEAR)
    for node in network.nodes.values():
        node.skew = 0
    assert network.outliers() == [{}] * 3
    assert network.errors() == [0, 0, 0]


def test_a_removed_host_loses_its_vote():
    network = Network(0, -YEAR)
    del network.nodes["h:1"]
    assert network.outliers() == [{}]
    assert network.errors() == [0]


def test_late_and_malformed_messages_are_ignored():
    network = Network(0, 0)
    network.delay = 30
    for topic in (PROBE, REPLY):
        network.nodes["h:0"].tell("h:1", topic, b"abc")
    assert network.outliers() == [{}, {}]
    assert network.errors() == [0, 0]


def test_a_host_that_is_replaced_again_and_again_has_one_vote():
    network = Network(0, 0, YEAR)
    for host_id in range(10, 14):
        hello = attrs.evolve(network.nodes["h:2"].hello, host_id=host_id, time_ms=(EPOCH + YEAR) * 1000)
        network.nodes["h:0"].clocks.peer_up(hello)
        assert network.errors() == [0, 0, 0]


def test_hosts_that_are_only_called_have_no_say():
    """They may be the many other hosts of a machine whose clock is wrong."""
    node = Network(60, 0, 0).nodes["h:0"]
    for number in range(10, 20):
        node.clocks.peer_up(Hello("c", number, 1, f"h:{number}", time_ms=node.time() * 1000))
    assert node.clocks.now_ms() == EPOCH * 1000
