"""Memory limits of the Redis port.

A reply's size is unknown until its command has run, so replies are bounded in three steps:

1. A client's commands in flight are limited by the size of its recent replies (`Session.has_capacity`).
2. A read whose reply still does not fit is deferred: its result is dropped, and it runs again later.
3. Other commands cannot be repeated. Above `TOTAL_REPLY_BYTES_MAX` an error replaces their reply.
"""

from __future__ import annotations

from typing import Final

import attrs

from multiraft.admin.memory import HELD_BYTES

COMMAND_BYTES_MAX: Final = 32 << 20
COMMAND_WORDS_MAX: Final = 1 << 17
"""Both apply to one command, and to all commands of a transaction together."""
INLINE_BYTES_MAX: Final = 64 << 10
UNAUTHENTICATED_BYTES_MAX: Final = 16 << 10
UNAUTHENTICATED_WORDS_MAX: Final = 10
WORD_OVERHEAD_BYTES: Final = 48
"""Memory for a `bytes` object in a list, without its content."""
TOTAL_REQUEST_BYTES_MAX: Final = HELD_BYTES
"""Incomplete, waiting and queued commands of all clients. The client that exceeds it is disconnected."""
TOTAL_REQUEST_BYTES_HIGH: Final = 24 << 20
UNPACED_BYTES: Final = 16 << 10
"""Above that total, clients with more than this take turns to send (intake.py)."""
RUNNING_FACTOR: Final = 4
"""A command in flight takes about this multiple of its size."""
SUBSCRIPTION_BYTES: Final = 400
BLOCKED_KEY_BYTES: Final = 2048
"""What a subscription, and each key of a blocking command, count towards that."""
MESSAGE_BYTES_MAX: Final = 8 << 20
SUBSCRIBER_BYTES_MAX: Final = 32 << 20
"""A subscriber with more unread bytes is disconnected."""

IN_FLIGHT_MAX: Final = 256
POSTPONED_MAX: Final = 4096
"""Replaces `IN_FLIGHT_MAX` while commands collect for one batch across ranges."""
VALUE_WRITES_IN_FLIGHT_MAX: Final = 16
"""For writes that return a stored value, such as GETDEL."""
WINDOW_BYTES: Final = 1 << 20
"""A client's next command waits while its buffered and expected replies, or its requests, exceed this."""
CLIENT_REPLY_BYTES_HIGH: Final = 4 << 20
TOTAL_REPLY_BYTES_HIGH: Final = 48 << 20
"""Reads are deferred above either."""
REPLY_BYTES_MAX: Final = 64 << 20
TOTAL_REPLY_BYTES_MAX: Final = 128 << 20
GUARANTEED_BYTES: Final = 4 << 10
"""Available to each client whatever the totals are, so that small commands are always served."""


@attrs.define
class Buffered:
    """Bytes held for all clients of a port, and for those of other front ends (budget.py)."""

    requests: int = 0
    running: int = 0
    replies: int = 0
