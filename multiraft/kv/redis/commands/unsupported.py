"""Redis features that the store leaves out, and the error that each of their commands gets."""

from __future__ import annotations

from typing import Final

_FEATURES: Final = {
    "streams": "XACK XADD XAUTOCLAIM XCLAIM XDEL XGROUP XINFO XLEN XPENDING XRANGE XREAD XREADGROUP "
    "XREVRANGE XSETID XTRIM",
    "geospatial indexes": "GEOADD GEODIST GEOHASH GEOPOS GEORADIUS GEORADIUS_RO GEORADIUSBYMEMBER "
    "GEORADIUSBYMEMBER_RO GEOSEARCH GEOSEARCHSTORE",
    "HyperLogLog": "PFADD PFCOUNT PFDEBUG PFMERGE PFSELFTEST",
    "Redis functions": "FCALL FCALL_RO FUNCTION",
    "modules": "MODULE",
    "access control lists": "ACL",
    "multiple databases": "MOVE SWAPDB",
    "memory statistics": "MEMORY",
    "the RDB format": "DUMP MIGRATE RESTORE",
}

UNSUPPORTED: Final = {
    name.encode(): f"ERR unknown command '{name}': multiraft does not support {feature}"
    for feature, names in _FEATURES.items()
    for name in names.split()
}
