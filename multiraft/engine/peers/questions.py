"""Questions between hosts that are not about a group's log.

Either side may lose a message, so whoever asks does it again, and answering twice does no harm. An
answer is small, made at once, in the pass that brought the question.

What a host merely tells another one needs no pass: a call between hosts costs a third less without.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Sequence
from functools import partial
from typing import Final

from multiraft.engine.groups.host_state import HostState
from multiraft.engine.groups.proposals import Waiter
from multiraft.engine.peers.peer import Peer
from multiraft.engine.peers.sender import Sender
from multiraft.messages import Answer, Envelope, Hello, Question

OPENING_S: Final = 5.0
"""How long a new link may take before its host counts as silent, whatever others hear."""

Respond = Callable[[Hello, bytes], bytes | None]
"""What to answer to whom; None: nothing. It raises nothing, whatever the bytes."""

Hear = Callable[[Hello, bytes], None]
"""Likewise, for what is told. It changes nothing that belongs to passes."""


class Questions:
    """Both sides of questions: what this host asks, and what it answers."""

    def __init__(self, host: HostState, sender: Sender, own: Hello) -> None:
        self._host = host
        self._sender = sender
        self._number = own.first_number()
        self._asked: dict[int, Waiter] = {}
        self.responds: dict[str, Respond] = {}
        """Who answers, by topic. Questions about other topics get no answer."""
        self.hears: dict[str, Hear] = {}
        """Who hears what `tell` says, by topic."""
        self.hearsay: dict[str, float] | None = None
        """Hosts that the directory group's leader does not hear, and since when. None: it has not said."""

    def ask(self, address: str, topic: str, body: bytes, waiter: Waiter) -> int:
        """Ask the host at `address` once; `waiter` gets the bytes of its answer, if one comes.

        Returns a number that `forget` takes.
        """
        self._number += 1
        question = Question(self._number, topic, body)
        self._asked[question.number] = waiter
        self._host.pending_calls[waiter] = False
        self._host.call_soon(partial(self._sender.send, address, (0, 0, question)))
        return question.number

    def tell(self, address: str, topic: str, body: bytes, owner: Hashable = None) -> bool:
        """Say something to the host at `address`, which gives no answer. `owner`: as in `Question`.

        False: it certainly did not leave, as the link is not open yet (it is being opened), or is full.
        """
        self._number += 1
        return self._sender.send_now(address, [(0, 0, Question(self._number, topic, body, owner))])

    def tell_all(self, address: str, words: Iterable[tuple[str, bytes, Hashable]]) -> bool:
        """As `tell`, for several topics with their bodies and owners. All of them leave, or none."""
        self._number += 1
        return self._sender.send_now(address, [(0, 0, Question(self._number, *word)) for word in words])

    def neighbours(self) -> list[Peer]:
        """Hosts that share a group with this one. Any thread may ask."""
        return [peer for peer in [*self._sender.peers.values()] if peer.groups]

    def linked(self) -> list[str]:
        """Addresses of the hosts to which there is a link."""
        return [address for address, peer in self._sender.peers.items() if peer.connected]

    def knows(self, address: str) -> bool:
        """Whether this host has, or is trying to open, a link to that address."""
        return address in self._sender.peers

    def link(self, address: str) -> Peer:
        """The state of the link to that host."""
        return self._sender.peer(address)

    def met(self, address: str) -> int:
        """The id of the host that answers there; 0: there is no link to it."""
        peer = self._sender.peers.get(address)
        return 0 if peer is None else peer.host_id

    def silent_s(self, address: str) -> float:
        """For how long the host there has not been heard, of those whose beats this one awaits; else 0.

        Without a link, and while one opens, this goes by `hearsay`.
        """
        peer, hearsay = self._sender.peers.get(address), self.hearsay
        if peer is not None and peer.is_heard:
            return 0.0
        now = self._host.clock.now()
        if hearsay is not None and (peer is None or self.opens(peer, now)):
            return now - hearsay.get(address, now)
        return 0.0 if peer is None or peer.session is None else now - peer.silent_since

    @staticmethod
    def opens(peer: Peer, now: float) -> bool:
        """Whether a host that is not heard has just been dialed, or has just dialed this one again."""
        if peer.up is False:
            return False
        session = peer.session
        return session is None or (
            not (peer.groups and session.other) and now < peer.silent_since + OPENING_S
        )

    def forget(self, number: int) -> None:
        waiter = self._asked.pop(number, None)
        if waiter is not None:
            self._host.pending_calls.pop(waiter, None)

    def hear(self, peer: Hello, items: Sequence[Envelope]) -> bool:
        """Take in a frame that is one word told by `peer`, outside of a pass. False: it is something else."""
        if len(items) != 1 or type(question := items[0][2]) is not Question:
            return False
        hear = self.hears.get(question.topic)
        if hear is None:
            return False
        hear(peer, question.body)
        return True

    def asked(self, peer: Hello, question: Question) -> None:
        if (hear := self.hears.get(question.topic)) is not None:
            hear(peer, question.body)
            return
        respond = self.responds.get(question.topic)
        body = None if respond is None else respond(peer, question.body)
        if body is not None:
            self._sender.send(peer.address, (0, 0, Answer(question.number, body)))

    def answered(self, answer: Answer) -> None:
        waiter = self._asked.pop(answer.number, None)
        if waiter is not None:
            self._host.pending_calls.resolve(waiter, answer.body)
