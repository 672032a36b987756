"""What one seed decides before anything runs: the cluster, its limits, and which faults happen.

Each seed leaves most kinds of trouble out ("swarm testing", Groce et al. 2012): all of them at
once hide each other's effects, and a cluster that is always broken gets nowhere deep.
"""

from __future__ import annotations

import random

import attrs

from multiraft.config import HostConfig
from multiraft.types import DIRECTORY, GroupId, ReadMode
from tests.sim.pieces import LOOKS

FAULTS = (
    "crash",
    "kill",
    "crash_all",
    "partition",
    "one_way",
    "break",
    "pause",
    "slow_disk",
    "stall",
    "disk_error",
    "transfer",
    "campaign",
    "snapshot",
    "crash_in_recovery",
)


LATER_FAULTS = ("close", "lose_folder", "busy_worker", "move")
"""Drawn by themselves, so that seeds without them go on meaning what they did."""

HOST_FAULTS = ("clock_steps", "crash_loops", "copies", "resends")
"""Each has its own schedule and random stream."""

PLAIN_SEEDS = 100
"""Seeds of the engine simulator without `HOST_FAULTS`: test_mutants.py knows which of them find which bug."""

SIZED_SEEDS = 40
"""From this seed on, in every simulator, states have sizes, and a third of the seeds have a tiny budget."""

BUDGET_SEEDS = 10_000_000
"""From this seed on, all have one: the log's budget is so small that it acts all the time."""

DEFAULT_INTERVAL = 10_000
"""A plan with this `snapshot_interval_entries` leaves the setting alone."""

TINY_BUDGETS = (16 << 10, 32 << 10, 96 << 10)
STORED_BYTES_MAX = 20_000
"""Of a state. Too much for a log record or a message, where the engine would count the real bytes."""
STATE_SIZES = (0, 300, 5_000, 20_000, 300_000, 30 << 20, 1 << 30, 8 << 30)

OUTAGES = {
    "tiny_budget": 96 << 10,
    "groups": 3,
    "hot_percent": 94,
    "fault_s": 12.0,
    "operation_every_s": 0.02,
    "burst": 1,
    "reads_percent": 10,
    "payload_bytes": 1500,
    "tick_interval_s": 0.05,
    "election_ticks": 5,
    "restless": False,
    "lossy": False,
}
"""Changes to a plan: one busy group uses up the budget, while a host misses a few entries of the quiet ones.
In other plans, hosts mostly return too soon for that, or miss too much of every group."""

TICKS = (0.02, 0.05, 0.2)
SPLIT_EVERY_S = (0.0, 0.0, 0.3, 1.0, 3.0)
"""Not while hosts move: members that join then, in many groups, may be found by none (docs/invariants.md)."""

MERGE_EVERY_S = (0.0, 0.0, 0.0, 0.1, 0.3)

ELECTION_TICKS = (5, 10, 20)
"""Of hosts that are set differently."""


@attrs.frozen(kw_only=True)
class Plan:
    """The settings of one run. Times in virtual seconds, sizes in bytes."""

    seed: int
    hosts: int
    groups: int
    durable: str
    """Of the state machines: "memory", "lazy" (durable when synced) or "batch" (when committed)."""
    blocking: bool
    machine_threads: int = 1
    fault_s: float
    """How long phase one lasts."""
    faults: tuple[str, ...]
    fault_every_s: float
    operation_every_s: float
    burst: int
    payload_bytes: int
    reads_percent: int
    latency_s: float
    jitter_s: float
    lossy: bool
    """Frames are lost, doubled and overtaken one by one, as no stream would; else in order."""
    sync_s: float
    clock_step_s: float
    """What each look at the clock within a pass costs."""
    segment_bytes: int
    cache_bytes: int
    total_bytes: int
    tick_interval_s: float
    election_ticks: int
    heartbeat_ticks: int
    pre_vote: bool
    check_quorum: bool
    lease: bool
    leader_wait_s: float
    max_message_bytes: int
    max_apply_bytes: int
    max_inflight_messages: int
    max_inflight_bytes: int
    max_uncommitted_bytes: int
    snapshot_interval_entries: int
    snapshot_keep_entries: int
    max_snapshot_files: int
    change_every_s: float
    """Between membership changes; 0: the members stay who they are."""
    spare_hosts: int
    """Hosts that start without groups; some may join."""
    forget_removed: bool = False
    """Changes of members also forget who was removed before."""
    split_every_s: float = 0.0
    """Between groups that are asked to divide; 0: none is."""
    merge_every_s: float = 0.0
    """Between groups that are asked to take in others; 0: none is."""
    restless: bool = False
    """Each start of a host has settings of its own."""
    tiny_budget: int = 0
    """Replaces `total_bytes`, and leaves the snapshot intervals at their defaults; 0: none."""
    state_sizes: tuple[int, ...] = ()
    """Groups take these in turn (sizes.py). Empty: states are as small as they really are."""
    free_bytes: int = 0
    """Of a disk, for the files of transfers; 0: no limit."""
    max_snapshots: int = 0
    """Sent, and received, at a time; 0: the defaults."""
    hot_percent: int = 0
    """Of the calls, so many go to the first group, whose writes then age the entries of the others."""

    @property
    def election_s(self) -> float:
        """The longest election timeout."""
        longest = 2 * self.election_ticks * self.tick_interval_s
        return max(longest, *(2 * max(ELECTION_TICKS) * tick for tick in TICKS)) if self.restless else longest

    @property
    def log_sizes(self) -> tuple[int, int, int]:
        """Bytes of a segment, of the cache and of the whole log."""
        if self.tiny_budget:
            return 4096, self.cache_bytes, self.tiny_budget
        return self.segment_bytes, self.cache_bytes, max(self.total_bytes, 4 * self.segment_bytes)

    @property
    def sets_interval(self) -> bool:
        """The budget gives way to what a program has set, so a tiny one would never act."""
        return not self.tiny_budget and self.snapshot_interval_entries != DEFAULT_INTERVAL

    @property
    def sets_tail(self) -> bool:
        return not self.tiny_budget or self.seed % 4 == 0

    @property
    def on_demand(self) -> bool:
        """Whether durable machines have `snapshot_on_demand`."""
        return self.seed % 3 > 0

    def state_bytes(self, group: GroupId) -> int:
        """The size of a group's state, beyond the few bytes that the invariants compare."""
        if not self.state_sizes or group == DIRECTORY:
            return 0
        return self.state_sizes[group % len(self.state_sizes)]

    def unstored_bytes(self, group: GroupId) -> int:
        return max(0, self.state_bytes(group) - STORED_BYTES_MAX)

    def redrawn(self, source: random.Random) -> Plan:
        """The plan that a start of a host goes by: the same, or with other settings."""
        if not self.restless:
            return self
        pick = source.choice
        check_quorum = source.random() < 0.9
        return attrs.evolve(
            self,
            segment_bytes=pick((4096, 16384, 65536)),
            cache_bytes=pick((0, 2000, 1 << 20)),
            total_bytes=pick((40_000, 1 << 20)),
            tick_interval_s=pick(TICKS),
            election_ticks=pick(ELECTION_TICKS),
            heartbeat_ticks=pick((1, 1, 3)),
            pre_vote=source.random() < 0.75,
            check_quorum=check_quorum,
            lease=check_quorum and source.random() < 0.8,
            max_message_bytes=pick((1024, 1 << 20)),
            max_apply_bytes=pick((1024, 1 << 20)),
            max_inflight_messages=pick((1, 4, 256)),
            max_inflight_bytes=pick((1024, 1 << 20)),
            max_uncommitted_bytes=pick((4096, 1 << 20)),
            snapshot_interval_entries=pick((7, 25, 100, 10_000)),
            snapshot_keep_entries=pick((0, 5, 20)),
            max_snapshot_files=pick((0, 1, 3)),
        )

    def config(self, address: str) -> HostConfig:
        limits = {}
        if self.max_snapshots:
            limits["max_snapshots_sent"] = limits["max_snapshots_received"] = self.max_snapshots
        if self.sets_tail:
            limits["snapshot_keep_entries"] = self.snapshot_keep_entries
        if self.sets_interval:
            limits["snapshot_interval_entries"] = self.snapshot_interval_entries
        return HostConfig(
            data_dir="/data",
            listen=address,
            cluster_id="sim",
            machine_threads=self.machine_threads,
            tick_interval_s=self.tick_interval_s,
            election_ticks=self.election_ticks,
            heartbeat_ticks=self.heartbeat_ticks,
            pre_vote=self.pre_vote,
            check_quorum=self.check_quorum,
            read_mode=ReadMode.LEASE if self.lease else ReadMode.QUORUM,
            leader_wait_s=self.leader_wait_s,
            max_message_bytes=self.max_message_bytes,
            max_apply_bytes=self.max_apply_bytes,
            max_inflight_messages=self.max_inflight_messages,
            max_inflight_bytes=max(self.max_inflight_bytes, self.max_message_bytes),
            max_uncommitted_bytes=self.max_uncommitted_bytes,
            max_snapshot_files=self.max_snapshot_files,
            max_pass_s=LOOKS * self.clock_step_s if self.clock_step_s else 0.005,
            **limits,
        )


def draw_host_faults(seed: int) -> tuple[str, ...]:
    source = random.Random(f"{seed}/host faults")
    kinds = HOST_FAULTS if seed < PLAIN_SEEDS else (*HOST_FAULTS, "stale_names")
    return tuple(kind for kind in kinds if source.random() < 0.35)


def draw_plan_with_lost_disk(seed: int) -> Plan:
    """That of `seed`, with splits and merges among changes of members, kills and one lost disk."""
    plan = draw_plan(seed)
    others = tuple(kind for kind in plan.faults if kind not in ("lose_folder", "move"))
    return attrs.evolve(
        plan,
        faults=(*others, "kill", "lose_disk"),
        groups=max(plan.groups, 2),
        change_every_s=plan.change_every_s or 0.6,
        split_every_s=plan.split_every_s or 1.0,
        merge_every_s=plan.merge_every_s or 0.1,
    )


def draw_plan(seed: int) -> Plan:
    """The plan of `seed`; another revision of this function may draw another one."""
    plan = draw_plain_plan(seed)
    if seed < SIZED_SEEDS:
        return plan
    source = random.Random(f"{seed}/costs")
    sizes = tuple(source.choices(STATE_SIZES, k=source.choice((1, 3, 7))))
    plan = attrs.evolve(
        plan,
        state_sizes=sizes,
        free_bytes=source.choice((0, _room_for_few(sizes))),
        max_snapshots=source.choice((0, 1)),
        groups=source.choice((plan.groups, plan.groups, 9)),
    )
    if seed < BUDGET_SEEDS and source.random() > 1 / 3:
        return plan
    plan = attrs.evolve(plan, tiny_budget=source.choice(TINY_BUDGETS), hot_percent=source.choice((0, 70)))
    if plan.on_demand and not plan.sets_tail and source.random() < 0.6:
        return _with_outages(plan, source)
    return plan


def _with_outages(plan: Plan, source: random.Random) -> Plan:
    small, large = STATE_SIZES[:5], STATE_SIZES[4:]
    sizes = source.choice(large), source.choice(small), source.choice(large)  # group 1 is the busy one
    return attrs.evolve(
        plan,
        **OUTAGES,
        state_sizes=sizes,
        free_bytes=_room_for_few(sizes) if plan.free_bytes else 0,
        durable=source.choice(("lazy", "batch")),
        faults=(*plan.faults[:2], "outage", "outage", "transfer"),
        jitter_s=min(plan.jitter_s, 0.01),
    )


def _room_for_few(sizes: tuple[int, ...]) -> int:
    """For three of the largest files; or for one, its restored state, and what others hold meanwhile."""
    return 7 * max(sizes) // 2 if max(sizes) > STORED_BYTES_MAX else 0


def draw_plain_plan(seed: int) -> Plan:
    """That of `seed`, without sizes and without a tiny budget."""
    source = random.Random(f"{seed}/plan")
    pick = source.choice
    check_quorum = source.random() < 0.8
    faults = tuple(sorted(source.sample(FAULTS, source.randrange(2, 8))))
    later = random.Random(f"{seed}/later")
    faults += tuple(kind for kind in LATER_FAULTS if later.random() < 0.25)
    if seed >= PLAIN_SEEDS:
        faults += draw_host_faults(seed)
    return Plan(
        seed=seed,
        hosts=pick((3, 3, 3, 5)),
        groups=pick((1, 1, 2, 3, 6)),
        durable=pick(("memory", "memory", "lazy", "batch")),
        blocking=source.random() < 0.4,
        fault_s=source.uniform(6, 16),
        faults=faults,
        fault_every_s=source.uniform(0.3, 1.5),
        operation_every_s=source.uniform(0.01, 0.08),
        burst=pick((1, 1, 3, 10)),
        payload_bytes=pick((8, 40, 300, 1500)),
        reads_percent=pick((10, 30, 60)),
        latency_s=pick((0.0005, 0.005, 0.03)),
        jitter_s=pick((0.0005, 0.01, 0.1)),
        lossy=source.random() < 0.35,
        sync_s=pick((0.0005, 0.004, 0.02)),
        clock_step_s=pick((0.0, 0.0, 0.0005)),
        segment_bytes=pick((4096, 16384, 65536)),
        cache_bytes=pick((0, 2000, 1 << 20)),
        total_bytes=pick((40_000, 1 << 20)),
        tick_interval_s=pick((0.05, 0.1)),
        election_ticks=pick((5, 10)),
        heartbeat_ticks=pick((1, 1, 2)),
        pre_vote=source.random() < 0.75,
        check_quorum=check_quorum,
        lease=check_quorum and source.random() < 0.3,
        leader_wait_s=pick((0.5, 3.0, 10.0)),
        max_message_bytes=pick((1024, 1024, 1 << 20)),
        max_apply_bytes=pick((1024, 1 << 20)),
        max_inflight_messages=pick((1, 4, 256)),
        max_inflight_bytes=pick((1024, 1 << 20)),
        max_uncommitted_bytes=pick((4096, 1 << 20)),
        snapshot_interval_entries=pick((7, 25, 100, 10_000)),
        snapshot_keep_entries=pick((0, 5, 20)),
        max_snapshot_files=pick((0, 1, 3)),
        change_every_s=pick((0.0, 0.0, 0.08, 0.2, 0.6)),
        spare_hosts=pick((0, 1, 2, 3)),
        restless=source.random() < 0.3,
        forget_removed=random.Random(f"{seed}/forgets").random() < 0.5,
        split_every_s=0.0 if "move" in faults else random.Random(f"{seed}/splits").choice(SPLIT_EVERY_S),
        merge_every_s=0.0 if "move" in faults else random.Random(f"{seed}/merges").choice(MERGE_EVERY_S),
    )
