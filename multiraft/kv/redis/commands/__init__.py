"""Redis commands on keys, one module per data type: a command's words go in, and a plan comes out.

Whatever depends on time or chance is decided here, before it enters a log. plan.py describes the plans and
reply.py the replies. Commands about connections, scripts or the whole keyspace belong to the session.
"""

from collections.abc import Mapping
from typing import Final

from multiraft.kv.redis.commands import (
    algebra,
    bits,
    hashes,
    keys,
    lcs,
    lists,
    sets,
    sort,
    sorted_sets,
    strings,
)
from multiraft.kv.redis.commands.plan import Command

COMMANDS: Final[Mapping[bytes, Command]] = {
    name: command
    for module in (strings, bits, lcs, keys, hashes, lists, sets, sorted_sets, algebra, sort)
    for name, command in module.COMMANDS.items()
}
