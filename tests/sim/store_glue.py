"""All that the simulator knows about the store's internals: its Redis sessions and its planted bugs."""

from collections import deque

import trio

from multiraft.cluster.routing.batching import Batcher
from multiraft.kv.redis.session import Session
from multiraft.ranges.machine.machine import RangeMachine


async def pipeline(server, commands, gap_s, received):
    """Send Redis commands `gap_s` apart on one connection, and pass the reply bytes to `received`."""
    session, waiting, due = Session(server, 1), deque(commands), 0.0
    while waiting or session.replies:
        woken = trio.Event()
        session.wake, now = woken.set, trio.current_time()
        while waiting and due <= now and session.take(waiting[0]):
            waiting.popleft()
            due = now + gap_s
        server.db.flush()
        received(replies := session.ready())
        if waiting and due > now:
            await trio.sleep_until(due)
        elif not replies and (waiting or session.replies):  # taking replies may unblock a command
            await woken.wait()


def local_value(group, key):
    """What this replica has stored."""
    return group.machine.keys.load(key).value


def sync_does_nothing(patch):
    patch.setattr(RangeMachine, "sync", lambda _: None)


def ranges_accept_any_key(patch):
    patch.setattr(RangeMachine, "check_keys", lambda *_: None)


def queued_requests_are_reversed(patch):
    advance = Batcher._advance

    def reverse(batcher, stream):
        stream.queue.reverse()
        advance(batcher, stream)

    patch.setattr(Batcher, "_advance", reverse)
