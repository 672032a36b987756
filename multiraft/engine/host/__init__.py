"""Opening a host, and what happens once: start, identity, threads, making and removing groups.

The only room that knows the concrete log and transport. Nothing here runs in every pass.
"""

from multiraft import _UNSUPPORTED

if _UNSUPPORTED:
    raise ImportError(_UNSUPPORTED)
