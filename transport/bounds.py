"""Every bound and timeout of the network layer, in one place."""

from __future__ import annotations

import attrs

KIB = 1 << 10
MIB = 1 << 20


@attrs.frozen(kw_only=True)
class Bounds:
    """What links may hold, send at once and wait for. Sizes in bytes, times in seconds."""

    max_frame_bytes: int = MIB + 64 * KIB
    """Above it what is sent is cut into more frames, unless it is one message. What is received is bounded
    by `FRAME_BYTES_MAX`, which is the same everywhere. Default: 1 MiB + 64 KiB."""
    bulk_outbox_bytes: int = 16 * MIB
    """Frames that wait for a bulk lane; beyond it `send` refuses, except for groups that have little
    waiting. The last frame may exceed it. Default: 16 MiB."""
    liveness_outbox_bytes: int = 4 * MIB
    """Frames that wait for a liveness lane; beyond it the session ends. Default: 4 MiB."""
    outbox_frames: int = 4096
    """Frames that wait for a liveness lane. Default: 4096."""
    chunk_bytes: int = 256 * KIB
    """Frames are joined up to this size for one write. Default: 256 KiB."""

    handshake_timeout_s: float = 5.0
    """From dialing until the other side has accepted, and then until the stream is open. Lanes wait for up
    to eight times as long where the other side was too late before. Default: 5 s."""
    stall_timeout_s: float = 10.0
    """A stream that takes no byte for this long is broken; snapshots also wait so long before they begin.
    Default: 10 s."""
    retry_min_s: float = 0.05
    """First wait before a link dials again, or a snapshot is offered again; doubles up to `retry_max_s`.
    Default: 50 ms."""
    retry_max_s: float = 2.0
    """Default: 2 s."""
    retry_refused_s: float = 5.0
    """Wait after a refusal that time does not heal, as by another cluster. Default: 5 s."""
    close_timeout_s: float = 1.0
    """How long open streams may take to end when the transport closes. Default: 1 s."""

    max_snapshots_out: int = 2
    """Snapshot transfers that run at once; others wait their turn. Eight times as many where files have
    256 KiB at most. Default: 2."""
    max_snapshots_in: int = 4
    """Snapshot transfers accepted at once; others are told to come later. As many more of small files.
    Default: 4."""
    max_connections: int = 4096
    """Connections the server holds; further ones are closed at once. Default: 4096."""
