"""Links break just after a forwarded proposal or its refusal, so that the leader gets it a second time."""

from multiraft.messages import Lane, MessageType, ProposalRefused
from multiraft.testing.simulator.world import between


class Resends:
    def __init__(self, cluster):
        self._cluster, self._world, self._network = cluster, cluster.world, cluster.network
        self._random = cluster.world.random("resends")
        self._refusals = set()

    def start(self):
        self._send, self._network.send = self._network.send, self._sent

    def _sent(self, source, address, lane, items):
        target = self._network.link(source, address, lane).target
        for group, _, message in items if target and not self._cluster.calm else ():
            if type(message) is ProposalRefused and (group, message.sequence) not in self._refusals:
                self._refusals.add((group, message.sequence))  # it is repeated after each break
                if self._random.random() < 0.5:
                    self._break(source, target, 0.0)
                    self._break(target, source, 0.0)
            elif getattr(message, "type", None) is MessageType.PROP and self._random.random() < 0.03:
                self._break(source, target, self._cluster.plan.latency_s * between(self._random, 0, 3))
        return self._send(source, address, lane, items)

    def _break(self, source, target, delay_s):
        link = self._network.link(source, target.address, Lane.BULK)
        self._world.after(delay_s, lambda: self._network._break(link, "reset"))
