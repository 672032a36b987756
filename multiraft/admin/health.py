"""How a host's groups are, as plain values: for probes of people's own, the command line and the page."""

from __future__ import annotations

import math
from typing import Final

from multiraft.admin.kinds import (
    COUNT,
    ID,
    Address,
    Choice,
    Field,
    Flag,
    Many,
    Maybe,
    Number,
    Open,
    Record,
    Text,
)
from multiraft.admin.status import KEYS, MEMBERS_MAX, plain, with_keys
from multiraft.engine.host.host import Host
from multiraft.status import RANGES_MAX, TROUBLES_MAX, HostHealth, Trouble

HOSTS_MAX: Final = 10_000
_TROUBLES: Final = Choice(tuple(each.name.lower() for each in Trouble))
_SECONDS: Final = Number(math.inf, zero=True)
_RATE: Final = _SECONDS

HEALTH: Final = Record(
    "Health",
    (
        Field("verdict", Choice(("healthy", "degraded", "failing")), "Overall health."),
        Field("groups", COUNT, "Groups on this host."),
        Field("without_leader", COUNT, "Groups with no known leader."),
        Field("without_leader_s", _SECONDS, "Longest current wait for a leader."),
        Field("stopped", COUNT, "Groups whose local replica has failed."),
        Field("at_risk", COUNT, "Under-replicated groups that one more failure would stop."),
        Field("under_replicated", COUNT, "Groups that lack a replica, including those at risk."),
        Field("incomplete_ranges", COUNT, "Ranges of the whole cluster that still wait for replicas."),
        Field("behind", COUNT, "Groups whose local replica is catching up."),
        Field("behind_bytes", COUNT, "About how much they have yet to get, according to their leaders."),
        Field(
            "hosts",
            Many(
                Record(
                    "HostShare",
                    (
                        Field("address", Address(), "The host's advertised address."),
                        Field("copies", COUNT, "Counted among this host's groups."),
                        Field("leading", COUNT, "Counted among this host's groups."),
                        Field("silent_s", Maybe(_SECONDS), "Seconds unreachable, or null if reachable."),
                        Field("refused", Maybe(Text()), "Why a running host is refused, or null."),
                        Field("lacks_groups", COUNT, "Groups led here in which it is catching up."),
                        Field("lacks_bytes", COUNT, "About how much it has yet to get of them."),
                    ),
                ),
                HOSTS_MAX,
            ),
            "This host and all that share a group with it.",
        ),
        Field(
            "worst",
            Many(
                Record(
                    "GroupTrouble",
                    (
                        Field("group", ID, "Group id."),
                        KEYS,
                        Field("what", _TROUBLES, "The most severe problem."),
                        Field("since_s", Maybe(_SECONDS), "Seconds without a leader."),
                        Field("missing", Many(Address(), MEMBERS_MAX), "Unreachable or lagging members."),
                    ),
                ),
                TROUBLES_MAX,
            ),
            "Unhealthy groups, most severe first.",
        ),
        Field(
            "ranges",
            Many(
                Record(
                    "TroubleRange",
                    (
                        Field("what", _TROUBLES, "The most severe problem."),
                        Field("first", ID, "The first id."),
                        Field("last", ID, "The last id of a run with the same problem."),
                    ),
                ),
                RANGES_MAX,
            ),
            "All unhealthy groups.",
        ),
        Field("inconsistent", Many(ID, 1 << 20), "Groups whose replicas differ, by the last check."),
        Field(
            "stopped_replicas",
            Many(
                Record(
                    "StoppedReplica",
                    (
                        Field("group", ID, "Group id."),
                        Field("address", Address(), "The advertised address of its host."),
                        Field("reason", Text(1 << 16, empty=True), "Why it stopped."),
                    ),
                ),
                TROUBLES_MAX,
            ),
            "Failed replicas on this host, then on other hosts of its cluster.",
        ),
        Field("missing_functions", Open(), "Needed functions that a host lacks, by its address."),
        Field("certificates", Open(), "Seconds until each certificate file expires, by setting."),
        Field("warnings", Many(Text(1 << 16), 100), "What an operator should fix."),
        Field("lags", Open(), "Histogram of follower lag, in entries, for groups led here."),
        Field("lag_entries", COUNT, "Total follower lag in entries."),
        Field("disk", Maybe(Text()), "Why writes are refused for lack of disk space, or null."),
        Field("serves_nothing", Maybe(Text()), "Why the application is not serving, or null."),
        Field("clock_outliers", Open(), "Wrong clocks: seconds ahead of the majority, by host address."),
        Field("slow_hosts", Open(), "Why a host is slow, such as its sync time, by its address."),
        Field("queue_delay_s", _SECONDS, "How long the oldest request has waited for admission."),
        Field("limited_by", Maybe(Text()), "While this host is overloaded: cpu, disk, or as in `group 7`."),
        Field("overload", Maybe(Text()), "These two in words, or null."),
        Field("calls_time_out", Flag(), "Whether callers give up in that overload."),
        Field("stalled", Maybe(Text()), "Which storage of this host has stopped responding. Null: none."),
        Field("stalled_peers", Many(Address(), HOSTS_MAX), "Other hosts that report stalled storage."),
        Field(
            "directory", Maybe(Open()), "The directory group's share of these counts, or null without one."
        ),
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
                        Field("group", ID, "Group id."),
                        KEYS,
                        Field("leader", Maybe(Address()), "The leader's address, or null if unknown."),
                        Field("writes_per_s", _RATE, "Entries committed."),
                        Field("bytes_per_s", _RATE, "Bytes appended to the local log."),
                        Field("lag", COUNT, "Lag of the slowest member in entries; 0 on followers."),
                    ),
                ),
                3000,
            ),
            "Most writes first.",
        ),
    ),
)


async def host_health(host: Host) -> dict[str, object]:
    found = described_health(await host.health())
    return {**found, "worst": with_keys(host, found["worst"])}


def described_health(health: HostHealth) -> dict[str, object]:
    found = plain(health)
    assert isinstance(found, dict)
    return {"verdict": health.verdict, "overload": health.overload, **found}
