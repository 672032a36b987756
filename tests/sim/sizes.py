"""States of up to gigabytes, of which only the first kilobytes exist.

The engine learns of a size from a file, an offer or `estimate_size`. This layer around the real snapshot
store adds the rest of the state to each of those, and takes it off again where real bytes are counted.
"""

import errno

import attrs

from multiraft.storage.snapshots import SnapshotFiles, snapshot_name
from multiraft.testing.simulator.process import DATA_DIR
from tests.sim.plan import STORED_BYTES_MAX


def stored_bytes(state_bytes):
    return min(state_bytes, STORED_BYTES_MAX)


class SizedSnapshots(SnapshotFiles):
    """The snapshot files of one start of a host. The rules about costs hear of each new one."""

    def __init__(self, host):
        super().__init__(host.files, DATA_DIR)
        self._plan, self._costs, self._waiting = host.plan, host.costs, host.costs.waiting

    def sized(self, file):
        return attrs.evolve(file, file_bytes=file.file_bytes + self._plan.unstored_bytes(file.group))

    def files(self, group):
        return [self.sized(file) for file in super().files(group)]

    def write(self, group, generation, snapshot, chunks):
        self._costs.begins_file(group, f"{DATA_DIR}/snapshots/{group}/{snapshot_name(snapshot)}")
        file = self.sized(super().write(group, generation, snapshot, chunks))
        self._costs.wrote(file)
        return file

    def write_for_budget(self, states):
        results = super().write_for_budget(
            [attrs.evolve(each, chunks=self._if_room(each)) for each in states]
        )
        for place, result in enumerate(results):
            if not isinstance(result, OSError):
                results[place] = self.sized(result)
                self._costs.wrote(results[place])
        return results

    def sink(self, offer, beside=0, promised=0):
        unstored = self._plan.unstored_bytes(offer.group)
        real = attrs.evolve(offer, file_bytes=offer.file_bytes - unstored)
        return _SizedSink(self, self._waiting, super().sink(real, beside + unstored, promised))

    def _free(self):
        return self._waiting.free_bytes() if self._plan.free_bytes else super()._free()

    def _if_room(self, state):
        if self._plan.unstored_bytes(state.group) > self._free():
            raise OSError(errno.ENOSPC, "the state does not fit")
        yield from state.chunks


class _SizedSink:
    def __init__(self, store, waiting, real):
        self._store, self._waiting, self._real = store, waiting, real
        self.write, self.abort, self.file = real.write, real.abort, None

    @property
    def offset(self):
        return self._real.offset

    def finish(self):
        self._real.finish()
        self.file = self._store.sized(self._real.file)
        self._waiting.add(self.file)
