"""The rule about snapshot files that exist only for a transfer: few at a time, and none at the end.

A machine in memory needs its newest file anyway. For a durable one, each doubles the group's size on disk.
"""

from collections import Counter

from multiraft.testing.simulator.process import DATA_DIR
from multiraft.testing.simulator.world import Violation

SMALL_BYTES = 256 << 10
SMALL_TIMES = 8
"""docs/liveness.md: so many times more files of up to that size may wait."""
UNSYNCED_BYTES, FILE_BYTES_MIN = 64 << 20, 32 << 10
"""docs/liveness.md: installed files may wait beside those, each counted as at least so large."""
DELETED_LATE = 2
"""Files that have served, and that a worker has yet to delete."""


class WaitingFiles:
    """Those of one data directory."""

    def __init__(self, host):
        self._host = host
        self._files = {}
        """By path."""
        self.of_programs = set()
        """Paths of files that a program has asked for."""

    def add(self, file):
        """A file is whole. It was written for a member, or received."""
        if self.is_durable(file.group):
            self._files[file.path] = file
            self.few_files_wait(file)

    def free_bytes(self):
        """Only waiting files take from `Plan.free_bytes`, so that every transfer can succeed in the end."""
        return max(0, self._host.plan.free_bytes - sum(each.file_bytes for each in self._present()))

    def few_files_wait(self, new):
        """docs/liveness.md: files of transfers are bounded by number and by free space, on both sides."""
        host, config = self._host, self._host.config
        files = [each for each in self._present() if each.received == new.received]
        if new.received:
            # The simulated network does not limit arrivals, so each other host may have its turns at once.
            senders = len(host.cluster.hosts) - 1
            most = 2 * config.max_snapshots_received + senders * (config.max_snapshots_sent + 2)
            room = host.plan.free_bytes - new.file_bytes  # for the machine to restore it
        else:
            most = 2 * (config.max_snapshots_sent + 2)
            room = host.plan.free_bytes // 2 + max((each.file_bytes for each in files), default=0)
        weight = sum(max(each.file_bytes, FILE_BYTES_MIN) for each in files)
        is_wave = new.received and weight <= UNSYNCED_BYTES
        kinds = Counter(each.file_bytes <= SMALL_BYTES for each in files if not is_wave)
        size = sum(each.file_bytes for each in files if each.group == new.group or not self._is_going(each))
        host.cluster.judged["file waits"] += 1
        is_room_known = host.plan.free_bytes and (new.received or host.tells_sizes)
        if max(kinds[False], kinds[True] / SMALL_TIMES) > most + DELETED_LATE or (
            is_room_known and size > room
        ):
            raise Violation(
                f"{host.name}: {len(files)} files of {size} bytes wait, on a disk with "
                f"{host.plan.free_bytes or 'unlimited'} bytes for them: {[each.path for each in files]}"
            )

    def _is_going(self, file):
        """Whether it was written here, and a worker is to delete it as the log stands on a newer one."""
        group = self._host.scheduler.groups.get(file.group)
        newer = not file.received and group and group.snapshot_file
        return bool(newer) and file.snapshot.index < newer.snapshot.index <= group.log.snapshot_point.index

    def left_over(self):
        """The paths of files that nobody needs, once no transfer is under way."""
        host, found = self._host, []
        for path in sorted(host.files._names):
            if path.startswith(f"{DATA_DIR}/snapshots/") and path not in self.of_programs:
                group, name = path.split("/")[-2:]
                if not self._may_stay(int(group), name):
                    found.append(path)
        return found

    def _may_stay(self, group_id, name):
        group = self._host.scheduler.groups.get(group_id)
        if group is not None and (group.failed is not None or group.removed is not None):
            return True  # its files go when the program deletes it
        if group is None or group.machine.snapshot_on_demand or not name.endswith(".snap"):
            return False
        is_generation = name.count("-") == 1  # docs/wal-format.md: one of the `max_snapshot_files`
        return is_generation or int(name.partition("-")[0]) >= group.log.snapshot_point.index

    def _present(self):
        """Exempt: the file of a group that has stopped, or that splits or merges and cannot write another."""
        for path, file in [*self._files.items()]:
            group = self._host.scheduler and self._host.scheduler.groups.get(file.group)
            if path not in self._host.files._names or (
                group and (group.failed is not None or group.membership.halves or group.frozen)
            ):
                del self._files[path]
        return self._files.values()

    def is_durable(self, group_id):
        group = self._host.scheduler and self._host.scheduler.groups.get(group_id)
        return bool(group) and group.machine.snapshot_on_demand
