"""How a host's groups are, as plain values: for probes of people's own, the command line and the page."""

from __future__ import annotations

import math
from typing import Final

from multiraft.admin.kinds import COUNT, ID, Address, Choice, Field, Many, Maybe, Number, Open, Record, Text
from multiraft.admin.status import MEMBERS_MAX, plain
from multiraft.host.host import Host
from multiraft.status import RANGES_MAX, TROUBLES_MAX, HostHealth, Trouble

HOSTS_MAX: Final = 10_000
_TROUBLES: Final = Choice(tuple(each.name.lower() for each in Trouble))
_SECONDS: Final = Number(math.inf, zero=True)
_RATE: Final = _SECONDS

HEALTH: Final = Record(
    "Health",
    (
        Field("verdict", Choice(("healthy", "degraded", "failing")), "The whole in a word."),
        Field("groups", COUNT, "Here."),
        Field("without_leader", COUNT, "They answer nothing, as far as this host knows."),
        Field("without_leader_s", _SECONDS, "The longest wait among them."),
        Field("stopped", COUNT, "Whose member here failed."),
        Field("at_risk", COUNT, "They lack a member, and stop when one more voter is lost."),
        Field("under_replicated", COUNT, "They lack a member, those at risk among them."),
        Field("behind", COUNT, "Whose member here has not caught up."),
        Field(
            "hosts",
            Many(
                Record(
                    "HostShare",
                    (
                        Field("address", Address(), "Where other hosts dial it."),
                        Field("copies", COUNT, "Of the groups here."),
                        Field("leading", COUNT, "Of the groups here."),
                        Field("silent_s", Maybe(_SECONDS), "For how long it was not heard. Null: it is."),
                        Field("refused", Maybe(Text()), "Why, if it runs all the same. Null: otherwise."),
                    ),
                ),
                HOSTS_MAX,
            ),
            "This one, and all with members of its groups.",
        ),
        Field(
            "worst",
            Many(
                Record(
                    "GroupTrouble",
                    (
                        Field("group", ID, "Its id."),
                        Field("what", _TROUBLES, "The worst of it."),
                        Field("since_s", Maybe(_SECONDS), "Without a leader: for how long."),
                        Field("missing", Many(Address(), MEMBERS_MAX), "Silent, or far behind."),
                    ),
                ),
                TROUBLES_MAX,
            ),
            "The worst groups first.",
        ),
        Field(
            "ranges",
            Many(
                Record(
                    "TroubleRange",
                    (
                        Field("what", _TROUBLES, "The worst of it."),
                        Field("first", ID, "The first id."),
                        Field("last", ID, "The last one; all in between are alike."),
                    ),
                ),
                RANGES_MAX,
            ),
            "All groups that are not well.",
        ),
        Field("certificates", Open(), "Seconds until each certificate file expires, by setting."),
        Field("warnings", Many(Text(1 << 16), 100), "What an operator should fix."),
        Field("lags", Open(), "Members of groups led here, by how many entries they lack at the most."),
        Field("lag_entries", COUNT, "What all of them lack together."),
        Field("disk", Maybe(Text()), "Why the host takes no writes, and what to do. Null: it has room."),
        Field("serves_nothing", Maybe(Text()), "Why its program answers no requests. Null: it does."),
        Field("clock_outliers", Open(), "Wrong clocks: seconds ahead of the majority, by host address."),
        Field("stalled", Maybe(Text()), "Which storage of this host has stopped responding. Null: none."),
        Field("stalled_peers", Many(Address(), HOSTS_MAX), "Other hosts that report stalled storage."),
    ),
)

BUSIEST: Final = Record(
    "Busiest",
    (
        Field(
            "groups",
            Many(
                Record(
                    "GroupLoad",
                    (
                        Field("group", ID, "Its id."),
                        Field("leader", Maybe(Address()), "Of its leader's host. Null: none is known here."),
                        Field("writes_per_s", _RATE, "Entries committed."),
                        Field("bytes_per_s", _RATE, "What they weigh in the log here."),
                        Field("lag", COUNT, "Entries that the slowest member lacks; 0 where others lead."),
                    ),
                ),
                3000,
            ),
            "Most writes first.",
        ),
    ),
)


async def host_health(host: Host) -> dict[str, object]:
    return described_health(await host.health())


def described_health(health: HostHealth) -> dict[str, object]:
    found = plain(health)
    assert isinstance(found, dict)
    return {"verdict": health.verdict, **found}
