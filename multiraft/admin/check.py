"""The consistency check in the admin API."""

from __future__ import annotations

from typing import Final
from urllib.parse import quote_from_bytes

from multiraft.admin.calls import Call
from multiraft.admin.kinds import COUNT, ID, Address, Choice, Field, Flag, Many, Maybe, Record, Text
from multiraft.admin.status import MEMBERS_MAX
from multiraft.engine.groups.digests import KEYS_REPORTED

_TEXT: Final = Text(1 << 20, empty=True)

ARGUMENTS: Final = (
    Field("repair", Flag(), "Export and remove the replicas that differ.", default=True),
    Field("keep", Maybe(Address()), "The host whose state is right. Null: the majority's.", default=None),
)
_REPLICA: Final = Record(
    "ReplicaCheck",
    (
        Field("member", ID, "The member's id."),
        Field("address", Address(), "Its host."),
        Field("digest", Maybe(_TEXT), "SHA-256 of its canonical state, or null if it was not checked."),
        Field("reason", Maybe(_TEXT), "Why it was not checked."),
        Field("export", Maybe(_TEXT), "The file on its host that has its state from before the repair."),
    ),
)
RESULT: Final = Record(
    "CheckResult",
    (
        Field("group", ID, "The group's id."),
        Field("verdict", Choice(("consistent", "mismatch", "incomplete")), "What the check found."),
        Field("index", COUNT, "The log index at which the replicas were compared."),
        Field("replicas", Many(_REPLICA, MEMBERS_MAX), "One for each member."),
        Field("keys", Many(_TEXT, KEYS_REPORTED), "The first keys that differ, percent-encoded."),
        Field("parts", Many(_TEXT, KEYS_REPORTED), "Differing parts of the state that have text names."),
        Field("removed", Many(Address(), MEMBERS_MAX), "Hosts whose replicas were removed."),
        Field("reason", Maybe(_TEXT), "Why the group was not checked, or not repaired."),
    ),
)


async def check_group(call: Call) -> object:
    result = await call.host.check_group(
        call.group_id, repair=call.values["repair"], keep=call.values["keep"]
    )
    return {
        "group": result.group,
        "verdict": result.verdict,
        "index": result.index,
        "replicas": [
            {
                "member": each.member.id,
                "address": each.member.address,
                "digest": each.digest,
                "reason": each.reason,
                "export": each.export,
            }
            for each in result.replicas
        ],
        "keys": [quote_from_bytes(key, safe="/:") for key in result.keys if isinstance(key, bytes)],
        "parts": [key for key in result.keys if isinstance(key, str)],
        "removed": list(result.removed),
        "reason": result.reason,
    }
