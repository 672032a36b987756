"""A cluster that starts from a list of peers, and has no directory group until another host joins.

The peers must agree on the initial ranges, so the first group stores their fingerprint (the claim). After
that the groups know their own key ranges, and the configured ones no longer matter.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import attrs
import cbor2
import trio

from multiraft import cbor
from multiraft.backup import STAGING
from multiraft.cluster.bootstrap.create import RANGES_NOTE, restore_groups
from multiraft.cluster.bootstrap.directory import DirectoryFounding, say_address
from multiraft.cluster.bootstrap.legacy import begun_with, claimed, keyless, tell_keys
from multiraft.cluster.bootstrap.state import BootstrapState
from multiraft.cluster.cluster import Cluster
from multiraft.cluster.machine.standing import is_member, key_range
from multiraft.cluster.model.partition import FIRST_GROUP, Ranges
from multiraft.cluster.model.site import Site
from multiraft.config import HostConfig
from multiraft.counts import count
from multiraft.errors import ConfigError, HostClosed, MemberForgotten, MultiraftError
from multiraft.logs import get_logger
from multiraft.runtime.threads import run_in_thread
from multiraft.types import DIRECTORY, GroupId, KeyRange, Member

CLAIM_RETRY_S: Final = 1.0
CONFIRM_S: Final = 5.0
POLL_S: Final = 0.1
ASK_S: Final = 1.0
RANGES_CALL: Final = "kv-ranges"
EMPTY: Final = "start this host with an empty data directory and --join ADDRESS to rebuild its replicas"
OTHER_RANGES: Final = (
    "this store has different range boundaries. Use the --groups, --sample or `boundaries` that it was "
    "created with; a host with an empty data directory needs only --join ADDRESS"
)
SEPARATE: Final = (
    "this host and its peer {} each have a store of their own, created before they shared a list. Start the "
    "one whose data counts without --peers, and the others with empty data directories and --join"
)

log = get_logger("multiraft.kv")


@attrs.frozen(kw_only=True)
class PeersConfig:
    """Settings of a host whose cluster starts from a list of peers, as the key-value store does."""

    host: HostConfig
    state: BootstrapState
    ranges: Ranges = attrs.Factory(Ranges)
    """The initial ranges, the same on every peer. Default: one."""
    members: Sequence[Member] = ()
    """The initial members of every group, the same on every peer. Default: this host alone."""
    join: bool | Sequence[str] = False
    """Addresses of a cluster to join. True: create no groups; an operator adds this host to each one."""
    site: Site = attrs.Factory(Site)
    restore: str | None = attrs.field(default=None)
    """A backup that a host with an empty data directory starts from, alone. Others then join it."""

    @restore.validator
    def _check_alone(self, _: object, restore: str | None) -> None:
        if restore is not None and (self.join is not False or len(self.members) > 1):
            reason = "restore on one host without --peers or --join, then start the others with --join"
            raise ConfigError("restore", reason)


class Peers:
    """Finds or creates the initial ranges, and puts them into `spans`."""

    def __init__(self, cluster: Cluster, config: PeersConfig, spans: dict[GroupId, KeyRange]) -> None:
        self._cluster, self._host, self._config, self._spans = cluster, cluster.host, config, spans
        self._members = list(config.members) or [Member(1, self._host.address)]
        self._initial = self._ranges = config.ranges
        # With a directory group, missing groups have moved away. Creating them again would duplicate them.
        self._creates = config.join is False and DIRECTORY not in self._host.groups
        self._to_create: Sequence[GroupId] = ()
        self._fingerprint = b""
        self._waits = self._separate = ""
        self._confirmed = False
        self._host.answer(RANGES_CALL, self._answer_ranges)

    def not_ready(self) -> str | None:
        first, taken = self._host.groups.get(FIRST_GROUP), self._cluster.home.taken
        if taken and (len(self._members) == 1 or first is None or first.meta.forgotten):
            return taken  # otherwise this host's peers have accepted it
        if self._confirmed:
            return self._separate or None
        if first is not None:
            return "the cluster has not confirmed the range boundaries yet; that needs a quorum"
        if self._creates:
            return f"waiting to bootstrap: {self._waits or 'contacting the other hosts'}"
        if DIRECTORY in self._host.groups:
            return "the routing table has not arrived yet"
        return f"group {FIRST_GROUP} is not on this host, which has to join it first (multiraft join)"

    def unreachable(self) -> str | None:
        """Without a directory group, a host cannot serve the groups that it was removed from."""
        if self._cluster.router.has_table or not (groups := self._host.removed_from):
            return None
        removed = sum(id_ in groups for id_ in self._ranges.groups)
        advice = "which it has to join again (multiraft join)"
        return f"this host was removed from {count(removed, 'group')}, {advice}" if removed else None

    async def start(self, report: Callable[[str], None]) -> None:
        """Do what needs no peer. Raises: ConfigError, NotMember."""
        host, config = self._host, self._config
        if config.restore is not None and (
            not host.groups or await run_in_thread(Path(host.config.data_dir, STAGING).exists)
        ):
            if not host.groups:
                await self._cluster.home.listen(report)
            report(f"it is restoring {config.restore}")
            await restore_groups(host, config.restore)
        self._initial = self._ranges = await begun_with(host, config.state, config.ranges)
        self._fingerprint = claimed(host, config.state) or self._initial.fingerprint()
        if config.join is not False:
            return
        known = self._known()
        if known is None:
            if self._fingerprint != self._initial.fingerprint():
                raise ConfigError("ranges", OTHER_RANGES)
            self._to_create = self._initial.groups
        self._use(known or self._initial)
        if self._creates and len(self._members) == 1:
            if not host.groups:
                await self._cluster.home.listen(report)
            for group in self._to_create if host.groups else ():
                await host.upper.engine.find_lost(group, is_known=True)
            await self._create()
            await say_address(host)
            first = host.groups.get(FIRST_GROUP)
            if first is not None and first.failed is None and len(first.members) == 1:
                with trio.move_on_after(CONFIRM_S):  # so that the very first request is served
                    await self._confirm()
        elif self._creates and any(group not in host.groups for group in self._to_create):
            host.own_member(self._members)

    async def joined(self, report: Callable[[str], None]) -> None:
        """Take the ranges of the cluster that this host has joined by address."""
        while (known := self._known()) is None:
            report("the routing table is incomplete: the directory group needs a quorum")
            await trio.sleep(POLL_S)
        self._use(known)
        self._confirmed = True

    async def run(self) -> None:
        """Do what needs the peers. Raises: ConfigError if they have other ranges."""
        async with trio.open_nursery() as nursery:
            if isinstance(self._config.join, bool):
                nursery.start_soon(self._create_with_peers)
            if self._config.join is False and len(self._members) > 1:
                nursery.start_soon(self._watch_for_separate_stores)
            if self._config.join is True:
                await self._learn()
            elif not self._confirmed:
                await self._confirm()
            for ranges in (self._initial, self._ranges):
                await tell_keys(self._host, self._config.state, ranges)

    def _is_lone_store(self) -> bool:
        """A store that was forced, or has shrunk, lists the members that it has lost."""
        first = self._host.groups.get(FIRST_GROUP)
        if first is None or DIRECTORY in self._host.groups:
            return False
        return len(first.membership.members) == 1 and not first.membership.spent

    async def _watch_for_separate_stores(self) -> None:
        """Hosts that each began alone would give different answers. This one stays up for the others."""
        others = [each.address for each in self._members if each.address != self._host.address]
        while self._is_lone_store():
            for address in others:
                with trio.move_on_after(ASK_S), suppress(MultiraftError):
                    if cbor.loads(await self._host.call(address, RANGES_CALL, b"")) and self._is_lone_store():
                        self._separate = SEPARATE.format(address)
                        log.error(self._separate)
                        return
            await trio.sleep(ASK_S)

    def _use(self, ranges: Ranges) -> None:
        self._ranges = ranges
        self._spans.update(ranges.spans())
        if not self._cluster.router.has_table:
            self._cluster.router.expect(self._spans)

    def _local(self) -> dict[GroupId, KeyRange | None]:
        return {id_: key_range(group) for id_, group in self._host.groups.items() if id_ != DIRECTORY}

    def _with_local(self, spans: dict[GroupId, KeyRange]) -> Ranges | None:
        return Ranges.of(spans | {id_: keys for id_, keys in self._local().items() if keys is not None})

    def _known(self) -> Ranges | None:
        """The current ranges, if the routing table and the local groups are enough to route every key."""
        table = self._cluster.router.table
        rows = {row.id: row.key_range for row in table.in_order()}
        if table.complete:
            return Ranges.of(rows)
        whole = Ranges.whole(self._local())
        if whole is not None or not self._can_ask():
            return whole
        return self._with_local(rows) or Ranges()

    def _can_ask(self) -> bool:
        """Whether an incomplete routing table is safe to use, because every group refuses keys of others.

        Legacy groups accept any key. They never split, and the table lists them all before it has settings.
        """
        router = self._cluster.router
        return router.has_table and (
            router.table.settings is not None or (any(self._local().values()) and not keyless(self._host))
        )

    async def _create_with_peers(self) -> None:
        cluster, config = self._cluster, self._config
        assert cluster.directory_request is not None
        directory = DirectoryFounding(cluster, config.site, config.state, cluster.directory_request)
        if self._creates and len(self._members) > 1:
            await self._create()
        await directory.run()

    async def _create(self) -> None:
        def tell(text: str) -> None:
            self._waits = text

        notes = {RANGES_NOTE: self._fingerprint.hex()}
        try:
            await self._host.found_groups(
                self._to_create, self._members, notes=notes, key_ranges=self._spans, tell=tell
            )
        except HostClosed:
            return
        except ConfigError as error:
            raise ConfigError("ranges", OTHER_RANGES) if error.field == RANGES_NOTE else error from None

    async def _confirm(self) -> None:
        """Compare this host's fingerprint with the first group's, and store it there if there is none."""
        state, stored, logged = self._config.state, None, ""
        while stored is None:
            group = self._host.groups.get(FIRST_GROUP)
            others_know = self._cluster.router.table.complete or self._can_ask()
            if others_know and (group is None or not is_member(group)):
                break  # the first group has moved, or is moving
            if group is None:
                await trio.sleep(POLL_S)
                continue
            try:
                stored = state.claim(group) or await state.propose_claim(group, self._fingerprint)
            except HostClosed:
                return
            except MultiraftError as error:
                if str(error) != logged:
                    logged = str(error)
                    more = {"instead": EMPTY} if isinstance(error, MemberForgotten) else {}
                    log.warning("still starting", reason=logged, **more)
                await trio.sleep(CLAIM_RETRY_S)
        if stored not in {None, self._fingerprint}:
            raise ConfigError("ranges", OTHER_RANGES)
        self._confirmed = True

    async def _learn(self) -> None:
        """Take the ranges of the hosts whose groups an operator adds this host to."""
        groups, ranges = self._host.groups, None
        while ranges is None:
            first = groups.get(FIRST_GROUP)
            # A replica that has just joined has no members yet, and may get its key range along with them.
            if first is not None and first.failed is None and first.members and key_range(first) is None:
                await self._confirm()  # a legacy or hand-made group: only the settings have the ranges
                ranges = self._ranges
            elif (ranges := self._known() or await self._ask_ranges()) is None:
                await trio.sleep(POLL_S)
        self._use(ranges)
        while FIRST_GROUP not in groups and not (self._cluster.router.has_table and self._known()):  # noqa: ASYNC110 - an operator adds it
            await trio.sleep(POLL_S)
        self._confirmed = True

    async def _ask_ranges(self) -> Ranges | None:
        members = {each.address for group in self._host.groups.values() for each in group.members.values()}
        for address in sorted(members - {self._host.address}):
            with trio.move_on_after(ASK_S), suppress(MultiraftError):
                if answer := cbor.loads(await self._host.call(address, RANGES_CALL, b"")):
                    return Ranges(answer[0], tuple(answer[1]))
        return None

    async def _answer_ranges(self, _: bytes) -> bytes:
        await trio.lowlevel.checkpoint()
        unmerged = {id_: keys for id_, keys in self._spans.items() if self._host.taken_into(id_) is None}
        ranges = (self._known() or self._with_local(unmerged)) if self._confirmed else None
        return cbor2.dumps(ranges and [ranges.boundaries, ranges.ids])
