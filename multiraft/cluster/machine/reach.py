"""Which hosts this one hears of through the directory group's leader, as it keeps no links to them.

Whatever is exchanged with all hosts unasked must leave those out, or every host would link to every other.
"""

from __future__ import annotations

from collections.abc import Container, Iterable
from contextlib import suppress
from typing import Any, Final

import trio

from multiraft import cbor
from multiraft.cluster.machine.standing import present
from multiraft.errors import MultiraftError
from multiraft.host.host import Host
from multiraft.protocols import RELAY_PROTOCOL
from multiraft.types import DIRECTORY, Role

ANSWER_S: Final = 1.0


def far(host: Host, addresses: Iterable[str]) -> set[str]:
    """Those of `addresses` that are far (peers/roll_call.py). None is for a voter of the directory group."""
    group = host.groups.get(DIRECTORY)
    if group is None or group.failed is not None or group.removed is not None:
        return set()
    own = group.members.get(group.member_id)
    if (own is not None and own.role is Role.VOTER) or group.older_host(RELAY_PROTOCOL) is not None:
        return set()
    return {*addresses} - {peer.address for peer in group.routes.values()} - {host.address}


def has_witness(host: Host, answered: Container[str]) -> bool:
    """Whether there is a leader, or a voter among those that have `answered`. Voters meet all hosts."""
    group = host.groups.get(DIRECTORY)
    if group is None or group.leader is not None:
        return True
    return any(each.role is Role.VOTER and each.address in answered for each in present(group))


def learners(host: Host) -> list[str]:
    """The addresses of the hosts that may be far from each other."""
    found = [each.address for each in present(host.group(DIRECTORY)) if each.role is not Role.VOTER]
    return found if len(found) > 1 else []


async def ask_leader(host: Host, name: str) -> Any:
    """The decoded answer of the directory group's leader. None: there is none, or it does not answer."""
    group = host.groups.get(DIRECTORY)
    if group is not None and (leader := group.leader) is not None:
        with trio.move_on_after(ANSWER_S), suppress(MultiraftError):
            return cbor.loads(await host.call(leader.address, name, b""))
    return None
