"""Makes small batches take the path without a task, however few they are."""

from multiraft.ranges.requests.proposer import PROPOSE, Proposer
from multiraft.ranges.transactions import coordinator


def use_short_attempts(patch, fleet, is_disturbed=lambda: True):
    """Disturbed entries go through `Proposer.send`, where tests inject their faults."""
    real = Proposer.start

    async def send(proposer, key, data, waiter, count=None):
        try:
            waiter.resolve(await proposer.send(key, PROPOSE, [key, data, count], again=False))
        except Exception as error:
            waiter.fail(error)

    def start(proposer, *arguments):
        hosts = [each for each in fleet.hosts if each.ready and each.node.router is proposer.router]
        if hosts and is_disturbed():
            hosts[0].server._local.tasks.start(send, proposer, *arguments)
        else:
            real(proposer, *arguments)

    patch.setattr(coordinator, "SHORT_FROM", 0)
    patch.setattr(Proposer, "start", start)
