"""Proposals as spans of OpenTelemetry.

This needs what `multiraft[traces]` installs, so it is imported only where traces are on. Spans are made when
a proposal is over, from the moments of its stages (groups/traces.py). A program sets a `TracerProvider`,
which says where they go; `multiraft serve` uses `exporting`.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from importlib.metadata import version

from opentelemetry import context, trace
from opentelemetry.context import Context
from opentelemetry.trace import Status, StatusCode
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from multiraft.interfaces import Clock
from multiraft.types import GroupId

SERVICE = "multiraft"

LAST_SPANS_S = 1.0
"""How long the end of a process waits until they are sent."""


class Telemetry:
    """The `Tracer` of a host."""

    def __init__(self, clock: Clock, per_s: float) -> None:
        self._clock = clock
        self._every_s = 1 / per_s if per_s else float("inf")
        self._next_at = clock.now() if per_s else float("inf")
        self._tracer = trace.get_tracer(SERVICE, version("multiraft"))

    def context(self, now: float) -> Context | None:
        """See `Tracer`. If the caller has a trace, that decides. Of the other proposals `per_s` a second are
        traced."""
        caller = trace.get_current_span().get_span_context()
        if caller.is_valid:
            return context.get_current() if caller.trace_flags.sampled else None
        if now < self._next_at:
            return None
        self._next_at = now + self._every_s
        return Context()

    @contextmanager
    def following(self, headers: Mapping[str, str]) -> Iterator[None]:
        """See `Tracer`."""
        token = context.attach(TraceContextTextMapPropagator().extract(headers, Context()))
        try:
            yield
        finally:
            context.detach(token)

    def ended(
        self,
        context: object,
        group: GroupId,
        tries: int,
        whole: tuple[float, float],
        stages: Mapping[str, tuple[float, float]],
        error: BaseException | None,
    ) -> None:
        """See `Tracer`."""
        assert isinstance(context, Context)
        began, ended = whole
        offset_s = time.time() - self._clock.now()

        def stamp(moment: float) -> int:
            return int((offset_s + moment) * 1e9)

        attributes: dict[str, str | int] = {"multiraft.group": group, "multiraft.tries": tries}
        if error is not None:
            attributes["error.type"] = type(error).__name__
        span = self._tracer.start_span(
            "multiraft.propose", context, attributes=attributes, start_time=stamp(began)
        )
        if not span.is_recording():  # the program's sampler has the last word
            return
        inside = trace.set_span_in_context(span, context)
        for name, (start, end) in stages.items():
            part = self._tracer.start_span(f"multiraft.{name}", inside, start_time=stamp(start))
            part.end(stamp(end))
        if error is not None:
            span.set_status(Status(StatusCode.ERROR, str(error)))
        span.end(stamp(ended))


@contextmanager
def exporting(address: str) -> Iterator[None]:
    """Send spans over OTLP, as `OTEL_...` variables say, unless somebody has set a provider.

    Args:
        address: Of the host, to tell it from others.
    """
    from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
    from opentelemetry.sdk.resources import OTELResourceDetector, Resource
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import BatchSpanProcessor

    if not isinstance(trace.get_tracer_provider(), trace.ProxyTracerProvider):
        yield
        return
    own = {"service.name": SERVICE, "service.instance.id": address}
    resource = Resource.create(own).merge(OTELResourceDetector().detect())
    provider = TracerProvider(resource=resource, shutdown_on_exit=False)
    provider.add_span_processor(BatchSpanProcessor(OTLPSpanExporter()))
    trace.set_tracer_provider(provider)
    try:
        yield
    finally:
        # A collector that is away would keep the process for many seconds.
        last = threading.Thread(target=provider.shutdown, name="multiraft-traces", daemon=True)
        last.start()
        last.join(LAST_SPANS_S)
