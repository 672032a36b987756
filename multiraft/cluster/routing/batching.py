"""Batches requests by range, and keeps those of one pipeline in order while ranges split and merge.

The requests of one turn of the event loop that go to the same range form a batch, whoever sent them: writes
share a log entry and reads a barrier. Any request can come back undone. Three rules keep the order of a
pipeline's requests for a range:

1. They form a *stream*, which is in one batch at a time. Streams do not wait for each other.
2. When one comes back, so do the later ones of its stream in that batch, and they return to its front.
3. After the range map has changed, a pipeline starts nothing until its streams are empty, because a new
   stream could overtake an old one for the same key. So does a request for several ranges.

A pipeline's *chain* is a stream that keeps its order across keys too, so a split does not divide it. There,
reads between two writes are *carried*: they travel in the writes' entry instead of ending it.

A *serial* pipeline keeps its order across all keys: only one of its streams has requests at a time.
"""

from __future__ import annotations

from collections import deque
from typing import Any, Final, Protocol

from multiraft.cluster.routing.range_map import Range, RangeMap
from multiraft.engine.groups.admission import DELAY_S_MIN, GAVE_UP, Admission, Ticket
from multiraft.engine.host.unexpected import log_unexpected
from multiraft.errors import OutcomeUnknown, ProposalDropped
from multiraft.runtime.shares import Limiter

BATCH_REQUESTS: Final = 256
BATCH_BYTES: Final = 1 << 18
"""A batch is applied in one piece, while everything else on the host waits."""
REQUEST_BYTES: Final = 512
"""What a request counts for beside its data."""
PENDING_BYTES_MAX: Final = 256 << 20
"""Requests that a host has accepted and not finished. Further ones are refused, except for the reserve."""
RESERVE_PART: Final = 8
"""The ranges of further requests divide `PENDING_BYTES_MAX` by this among them."""
CARRIED_MAX: Final = 16
"""A longer run of reads gets a barrier, which is cheaper than logging their results."""
IDLE_STREAMS_MAX: Final = 16
"""Empty streams that a pipeline keeps for reuse."""


class Waiter(Protocol):
    """Gets an outcome: exactly one method is called, once. It must not block.

    If `resolve` raises, that is logged and `fail` is called too.
    """

    def resolve(self, value: object, /) -> None: ...

    def fail(self, error: Exception, /) -> None: ...


class Routed:
    """What the batcher knows of a request.

    Attributes:
        key: Its lowest key.
        span: All its keys lie in this span; None if it has only one.
        alone: It needs a batch of its own.
        urgent: It frees resources, or is part of something that was admitted, so it needs no admission.
        carried: For a read that may join a batch of writes, its form there.
        batch: The batch that owes it an outcome, if any.
    """

    __slots__ = (
        "alone",
        "batch",
        "carried",
        "key",
        "size",
        "span",
        "stream",
        "ticket",
        "urgent",
        "waiter",
        "write",
    )
    key: bytes
    span: tuple[bytes, bytes | None] | None
    size: int
    write: bool
    alone: bool
    urgent: bool
    ticket: Ticket | None
    batch: Batch | None
    carried: Any
    waiter: Waiter
    stream: Stream | None


class Batch:
    """Writes, or reads, for one range. `ordered`: some stream has more than one request in it."""

    __slots__ = ("ordered", "range", "requests", "room", "write")

    def __init__(self, range_: Range, write: bool, room: int) -> None:
        self.range = range_
        self.write = write
        self.room = room
        self.requests: list[Any] = []
        self.ordered = False


class Sender(Protocol):
    def schedule_flush(self) -> None:
        """Call `Batcher.flush` soon."""

    def carry(self, read: Any) -> None:
        """Set the read's `carried`, and its `size` to match, if it can travel in an entry."""

    def send(self, batch: Batch) -> None:
        """Call `finish`, `fail` or `retry` of the batcher for each request, in order, now or later."""


class Order:
    """The state of one pipeline. `held` are the requests that wait because of rule 3, or for admission.

    `room` is -1 while it waits for admission. In its turn, it is how many requests may start.
    """

    __slots__ = ("active", "chain", "epoch", "held", "is_serial", "paused", "room", "streams")

    def __init__(self) -> None:
        self.is_serial = False
        self.streams: dict[Range, Stream] = {}
        self.held: deque[Any] = deque()
        self.active = self.room = 0
        self.epoch = -1
        self.chain: Stream | None = None
        self.paused = False


class Stream:
    __slots__ = ("batch", "in_flight", "order", "queue", "range", "returned")

    def __init__(self, order: Order, range_: Range) -> None:
        self.order = order
        self.range = range_
        self.queue: list[Any] = []
        self.returned = 0
        """How many requests of the batch in flight are back at the front of the queue."""
        self.in_flight = 0
        self.batch: Batch | None = None


class Batcher:
    """The requests of one host."""

    def __init__(
        self, ranges: RangeMap, sender: Sender, admission: Admission, batch_bytes: int = BATCH_BYTES
    ) -> None:
        self._ranges = ranges
        self._admission = admission
        self._sender = sender
        self._batch_bytes = min(batch_bytes, BATCH_BYTES)
        self._open: tuple[dict[Range, Batch], dict[Range, Batch]] = ({}, {})
        """Reads and writes."""
        self.unsent: list[Batch] = []
        self.scheduled = False
        """The sender has been told of all that is unsent. It resets this if it decides to wait for more."""
        self.pending_bytes = 0
        self._reserve = Limiter(reserve=PENDING_BYTES_MAX // RESERVE_PART)
        self._reserved: dict[Routed, tuple[int, int]] = {}
        """Requests in the reserve, with their groups and bytes."""

    def submit(self, request: Routed, order: Order | None = None) -> None:
        if self.pending_bytes > PENDING_BYTES_MAX and not self._take_reserve(request):
            request.waiter.fail(ProposalDropped("too many requests are in progress on this host"))
            return
        self.pending_bytes += request.size + REQUEST_BYTES
        if order is not None:
            if order.held or not self._start(request, order):
                order.held.append(request)
            return
        range_ = self._ranges.find(request.key)
        if request.urgent:
            self._add(request, range_)
        elif self._admission.room(range_.group):
            self._admit(request, range_)
        else:
            self._admission.wait(range_.group, _WaitingRequest(self, request))

    def _count(self, request: Routed, range_: Range) -> None:
        if request.span is None:
            request.ticket = self._admission.join(range_.group, 1)
        else:  # it may turn out to have several steps
            request.ticket = self._admission.enter(range_.group)

    def _admit(self, request: Routed, range_: Range) -> None:
        self._count(request, range_)
        self._add(request, range_)

    def _take_reserve(self, request: Routed) -> bool:
        share = self._ranges.find(request.key).group, request.size + REQUEST_BYTES
        if is_taken := self._reserve.try_take(*share) is not None:
            self._reserved[request] = share
        return is_taken

    def schedule(self) -> None:
        if self.unsent and not self.scheduled:
            self.scheduled = True
            self._sender.schedule_flush()

    def chain(self, order: Order, key: bytes) -> bool:
        """Make the key's stream the chain, if it has all the pipeline's unfinished requests."""
        stream = order.streams.get(self._ranges.find(key))
        if stream is None or order.epoch != self._ranges.epoch or order.held:
            return False
        if not 0 < order.active == stream.in_flight + len(stream.queue):
            return False
        if self._admission.delay_s:  # a chain cannot wait for admission, so it must end while others do
            return False
        order.chain = stream
        return True

    def pause(self, order: Order) -> bool:
        """Send no more of the chain. Returns False, and does nothing, if it has writes in flight."""
        if order.chain is not None and order.chain.batch is not None and order.chain.batch.write:
            return False
        order.paused = True
        return True

    def resume(self, order: Order) -> None:
        was_paused, order.paused = order.paused, False
        if was_paused and order.chain is not None and not order.chain.in_flight:
            self._advance(order.chain)

    def flush(self) -> None:
        self.scheduled = False
        batches, self.unsent, self._open = self.unsent, [], ({}, {})
        for batch in batches:
            batch.room = -1
        for batch in batches:
            self._sender.send(batch)

    def _start(self, request: Routed, order: Order) -> bool:
        """Put a request into its stream, unless rule 3 or admission holds it back."""
        ranges = self._ranges
        epoch, range_ = ranges.epoch, ranges.find(request.key)
        is_wide = request.span is not None and not range_.covers(*request.span)
        if is_wide or order.epoch != ranges.epoch:
            if order.active:
                return False
            order.streams.clear()
            order.epoch = -1 if is_wide else epoch
        stream = order.streams.get(range_)
        if order.is_serial and order.active and (stream is None or not (stream.in_flight or stream.queue)):
            return False
        if order.room > 0:
            order.room -= 1
        elif order.room:
            return False
        elif not ((stream is not None and stream is order.chain) or self._admission.room(range_.group)):
            order.room = -1
            self._admission.wait(range_.group, _WaitingPipeline(self, order))
            return False
        self._count(request, range_)
        if stream is None:
            if not order.active and len(order.streams) >= IDLE_STREAMS_MAX:
                order.streams.clear()
            stream = order.streams[range_] = Stream(order, range_)
        order.active += 1
        request.stream, request.carried = stream, None
        if stream.queue or not self._send_in(stream, request, range_):
            if request.write and stream is order.chain:
                self._carry(stream)
            stream.queue.append(request)
            if stream is order.chain and stream.batch is not None and stream.batch.room >= 0:
                self._send_queued(stream)
        return True

    def _carry(self, stream: Stream) -> None:
        """A write follows the reads at the end of the queue."""
        reads: list[Routed] = []
        for request in reversed(stream.queue):
            if request.write:
                break
            if len(reads) == CARRIED_MAX:
                return
            reads.append(request)
        for request in reads:
            self.pending_bytes -= request.size
            self._sender.carry(request)
            self.pending_bytes += request.size

    def _send_in(self, stream: Stream, request: Routed, range_: Range) -> bool:
        """Add the stream's next request to a batch, unless rule 1 holds it back."""
        batch = stream.batch
        if batch is None:
            stream.batch = self._add(request, range_)
        elif (
            batch.range == range_
            and (batch.write is request.write or request.carried is not None)
            and _joins(request, batch)
        ):
            batch.ordered = True
            self.schedule()
        else:
            return False
        stream.in_flight += 1
        return True

    def _add(self, request: Routed, range_: Range) -> Batch:
        batches = self._open[request.write]
        batch = batches.get(range_)
        if batch is None or not _joins(request, batch):
            batch = Batch(range_, request.write, self._batch_bytes)
            if _joins(request, batch):
                batches[range_] = batch
            else:
                batch.requests.append(request)
                request.batch, batch.room = batch, -1
            self.unsent.append(batch)
        self.schedule()
        return batch

    # --- outcomes ---------------------------------------------------------------------------------

    def finish(self, request: Routed, value: object) -> None:
        request.batch = None
        if self._admission.latency_s > DELAY_S_MIN and not getattr(request.waiter, "listening", True):
            self.abandoned(request)
        try:
            request.waiter.resolve(value)
        except Exception as error:
            log_unexpected(error)
            _tell(request, OutcomeUnknown(f"the result could not be delivered: {error!a:.200}"))
        self._ended(request)

    def abandoned(self, request: Routed) -> None:
        """Its caller has left. That tells admission something, if it was in progress."""
        if request.ticket is not None:
            self._admission.was_in_vain(request.ticket, self._ranges.find(request.key).group)

    def fail(self, request: Routed, error: Exception, behind: Exception | None = None) -> None:
        """With `behind`, the unsent requests of its stream fail with that, and do not each wait in turn."""
        request.batch = None
        _tell(request, error)
        stream = request.stream
        if behind is not None and stream is not None:
            queued, stream.queue, stream.returned = stream.queue, [], 0
            stream.in_flight += len(queued)
            for each in queued:
                self.fail(each, behind)
        self._ended(request)

    def retry(self, request: Routed) -> None:
        """The request was certainly not applied."""
        stream, request.batch = request.stream, None
        if stream is None:
            self._add(request, self._ranges.find(request.key))
            return
        stream.queue.insert(stream.returned, request)
        stream.returned += 1
        stream.in_flight -= 1
        if not stream.in_flight:
            self._advance(stream)

    def _ended(self, request: Routed) -> None:
        self.pending_bytes -= request.size + REQUEST_BYTES
        if request.ticket is not None:
            request.ticket.end(1)
        if self._reserved and request in self._reserved:
            self._reserve.give_back(*self._reserved.pop(request))
        stream = request.stream
        if stream is None:
            return
        order = stream.order
        order.active -= 1
        stream.in_flight -= 1
        if not stream.in_flight:
            stream.batch = None
            if stream.queue:
                self._advance(stream)
            elif stream is order.chain:
                order.chain = None
            self._start_held(order)

    def _start_held(self, order: Order) -> None:
        while order.held and self._start(order.held[0], order):
            order.held.popleft()

    def _advance(self, stream: Stream) -> None:
        """Send the stream's next batch."""
        stream.batch, stream.returned = None, 0
        if stream is not stream.order.chain:
            has_changed = self._ranges.find(stream.range.start) != stream.range
            if has_changed and not stream.order.is_serial and self._regroup(stream):
                return
        elif stream.order.paused:
            return
        elif stream.queue and stream.queue[0].alone:
            for request in stream.queue:  # else each large result would log the rest of the queue again
                request.carried = None
        self._send_queued(stream)

    def _send_queued(self, stream: Stream) -> None:
        queue, ranges, sent = stream.queue, self._ranges, 0
        while sent < len(queue) and self._send_in(stream, queue[sent], ranges.find(queue[sent].key)):
            sent += 1
        del queue[:sent]

    def _regroup(self, stream: Stream) -> bool:
        """Divide the stream of a range that has split, unless one request has keys on both sides."""
        # One lookup can find the range of an earlier, unknown key, which must not get two streams.
        for request in stream.queue:
            self._ranges.find(request.key)
        routed = [(request, self._ranges.find(request.key)) for request in stream.queue]
        if any(request.span is not None and not range_.covers(*request.span) for request, range_ in routed):
            return False
        stream.queue, stream.order.epoch = [], -1
        parts = {range_: Stream(stream.order, range_) for _, range_ in routed}
        for request, range_ in routed:
            request.stream = part = parts[range_]
            if part.queue or not self._send_in(part, request, range_):
                part.queue.append(request)
        return True


class _WaitingRequest:
    """`Queued`."""

    __slots__ = ("_batcher", "_request")

    def __init__(self, batcher: Batcher, request: Routed) -> None:
        self._batcher, self._request = batcher, request

    @property
    def listening(self) -> bool:
        return bool(getattr(self._request.waiter, "listening", True))

    def start(self, _room: int) -> None:
        self._batcher._admit(self._request, self._batcher._ranges.find(self._request.key))

    def drop(self) -> None:
        self._batcher.fail(self._request, ProposalDropped(GAVE_UP))


class _WaitingPipeline:
    """`Queued` for the first held request. The others stay behind it."""

    __slots__ = ("_batcher", "_order")

    def __init__(self, batcher: Batcher, order: Order) -> None:
        self._batcher, self._order = batcher, order

    @property
    def listening(self) -> bool:
        return bool(getattr(self._order.held[0].waiter, "listening", True))

    def start(self, room: int) -> None:
        self._order.room = room
        self._batcher._start_held(self._order)
        self._order.room = min(self._order.room, 0)

    def drop(self) -> None:
        self._batcher.fail(self._order.held.popleft(), ProposalDropped(GAVE_UP))
        self.start(0)


def _tell(request: Routed, error: Exception) -> None:
    try:
        request.waiter.fail(error)
    except Exception as unexpected:
        log_unexpected(unexpected)


def _joins(request: Routed, batch: Batch) -> bool:
    """Add a request to a batch if it fits."""
    if request.alone or request.size > batch.room or len(batch.requests) >= BATCH_REQUESTS:
        return False
    if request.span is not None and not batch.range.covers(*request.span):
        return False
    batch.requests.append(request)
    request.batch = batch
    batch.room -= request.size
    return True
