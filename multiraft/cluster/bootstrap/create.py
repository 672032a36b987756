"""The first host of a cluster creates its groups, empty or from a backup, and then the directory group."""

from __future__ import annotations

import random
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

import attrs
import trio

from multiraft import cbor
from multiraft.backup import groups_in
from multiraft.cluster.bootstrap import identity
from multiraft.cluster.bootstrap.labels import check_backup
from multiraft.cluster.bootstrap.origin import restored_from
from multiraft.cluster.bootstrap.unfinished import begin_restore, end_restore
from multiraft.cluster.machine.standing import key_range, never_ran
from multiraft.cluster.model.config import ClusterConfig
from multiraft.cluster.model.partition import Ranges
from multiraft.engine.host.host import Host
from multiraft.engine.host.saved import overlapping, why_incomplete
from multiraft.errors import ConfigError, MultiraftError
from multiraft.label import write_label
from multiraft.logs import get_logger
from multiraft.runtime.tasks import run_each
from multiraft.runtime.threads import run_in_thread
from multiraft.types import DIRECTORY, RANDOM_ID_MAX, GroupId, KeyRange, Member

AT_ONCE: Final = 16
RANGES_NOTE: Final = "ranges (--groups)"
GAPS: Final = (
    '. A backup with gaps between its ranges needs --groups 0, or ranges="explicit". To do without a missing '
    "range, see docs/backup.md"
)
PEERS_S, POLL_S = 10.0, 0.05

log = get_logger("multiraft.cluster")


async def create_cluster(host: Host, config: ClusterConfig, *, is_program: bool) -> None:
    """The directory group comes last: a restart that finds it takes the other groups to be complete."""
    explicit = config.ranges == "explicit"
    if config.restore is None and explicit:
        groups = 0
    elif config.restore is None:
        spans, source = Ranges(config.boundaries).spans(), random.SystemRandom()
        # As low as the ids that joining hosts pick: so the group forgets this one, too, once it is removed.
        members = [Member(source.getrandbits(40) + 1, host.address)]
        missing = {group: members for group in spans if group not in host.groups}
        await host.create_groups(missing, generation=source.randint(1, RANDOM_ID_MAX), key_ranges=spans)
        groups = len(spans)
    else:
        groups = await restore_groups(host, config.restore, all_keys=not explicit, is_program=is_program)
        if is_program:
            await _record_ranges(host, explicit=explicit)
    await host.create_group(DIRECTORY)
    if is_program and config.restore is not None:
        await run_in_thread(end_restore, host.config.data_dir)
    log.warning(
        "bootstrapped a new cluster", data_dir=host.config.data_dir, groups=groups, restored=config.restore
    )


async def _record_ranges(host: Host, *, explicit: bool) -> None:
    """Before the directory group exists: a restart that finds it does not read the backup again."""
    label = host.upper.label
    created = tuple(each for each in label.created or () if each in host.groups)
    host.upper.attach_label(
        attrs.evolve(label, ranges="explicit" if explicit else label.ranges, created=created)
    )
    log.info("restored the ranges", ranges=host.upper.label.ranges)
    try:
        await run_in_thread(write_label, host.config.data_dir, host.upper.label)
    except OSError as error:
        raise ConfigError("restore", f"cannot write to {host.config.data_dir}: {error.strerror}") from None


async def create_with_peers(host: Host, config: ClusterConfig, report: Callable[[str], None]) -> None:
    """Every peer gets a replica of every group, so the first write already survives the loss of one."""
    ranges, explicit = Ranges(config.boundaries), config.ranges == "explicit"
    spans = {} if explicit else ranges.spans()
    await host.found_groups(
        [*spans, DIRECTORY],
        [Member(*each) for each in enumerate(config.peers, 1)],
        # Under the store's name, so that a host of the store never takes this one for its peer.
        notes={RANGES_NOTE: f"machines {config.ranges} {ranges.fingerprint().hex()}"},
        key_ranges=spans,
        tell=lambda waits: report(f"waiting to bootstrap: {waits or 'creating the groups'}"),
    )
    # Before the planner runs: a peer can no longer create a group that has moved or merged.
    with trio.move_on_after(PEERS_S):
        for address in config.peers:
            with suppress(MultiraftError):
                while cbor.loads(await host.call(address, identity.CALL, b"")) is None:  # noqa: ASYNC110 - remote
                    await trio.sleep(POLL_S)


def check_not_lost(host: Host) -> None:
    """Raises: ConfigError if this host has tried to bootstrap in the place of one whose data is gone."""
    if DIRECTORY in host.groups and never_ran(host.groups[DIRECTORY]):
        raise ConfigError(
            "data_dir",
            "the peers know this host by another data directory. Mount that one. If it is lost, empty "
            f"{host.config.data_dir} and start with --join in place of --peers",
        )


async def restore_groups(host: Host, folder: str, *, all_keys: bool = True, is_program: bool = False) -> int:
    """Make all groups of a backup here; returns how many. What an earlier call made is left as it is.

    Raises:
        ConfigError: A file cannot be used, or the backup lacks keys, or has some twice. Some groups may be
            here then.
    """
    files = await run_in_thread(partial(groups_in, folder))
    label = await run_in_thread(check_backup, host.upper.label, folder)
    host.upper.attach_label(await run_in_thread(restored_from, label, folder))
    all_keys &= not host.upper.label.sparse
    if (reason := await run_in_thread(partial(why_incomplete, Path(folder), all_keys=all_keys))) is not None:
        raise ConfigError("restore", reason + GAPS * is_program)
    if (twice := await run_in_thread(overlapping, files)) is not None:
        raise ConfigError("restore", f"{folder} has the same keys in two groups, {twice[0]} and {twice[1]}")
    if is_program:  # before any group exists, or a crash would hide it; the database has its own record
        await run_in_thread(begin_restore, host.config.data_dir, files, [*host.groups])
    if kept := files.keys() & host.groups.keys():
        log.warning("not restoring the groups that this host already has", groups=len(kept), backup=folder)
    failed: list[str] = []

    async def restore(group_id: GroupId) -> None:
        try:
            await host.restore_group(group_id, snapshot=files[group_id])
        except MultiraftError as error:
            failed.append(f"group {group_id}: {error}")

    await run_each(restore, [each for each in files if each not in kept], at_once=AT_ONCE)
    if failed:
        raise ConfigError("restore", failed[0])
    _check_keys({group_id: key_range(host.group(group_id)) for group_id in files}, folder, all_keys)
    return len(files)


def _check_keys(ranges: dict[GroupId, KeyRange | None], folder: str, all_keys: bool) -> None:
    """Each key belongs to one group, or without `all_keys` to at most one. Raises: ConfigError."""
    reached: bytes | None = b""
    for group_id, keys in sorted(ranges.items(), key=lambda each: each[1].start if each[1] else b""):
        if keys is None:
            raise ConfigError("restore", f"{folder}: group {group_id} does not belong to a cluster")
        if reached is None or keys.start < reached:
            raise ConfigError("restore", f"{folder} has keys from {keys.start!r} on in two groups")
        if all_keys and keys.start > reached:
            raise ConfigError("restore", f"{folder} lacks the group with keys from {reached!r} on")
        reached = keys.end
    if all_keys and reached is not None:
        raise ConfigError("restore", f"{folder} lacks the group with keys from {reached!r} on")
