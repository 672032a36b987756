"""A library host for test_going_back.py. It runs with the last release too, so it uses only public names.

    python going_back_host.py DATA_DIR ADDRESS

Each line of standard input is `[method of Commands, arguments]`, and is answered by one line.
"""

import hashlib
import json
import os
import sys
from collections import Counter
from contextlib import suppress

import trio

import multiraft
from multiraft import HostConfig, Member, MultiraftError, StateMachine, log_to_stderr, open_host

BUDGET = 1 << 20
RESTORES = Counter()


class Small(StateMachine):
    """A digest of all proposals, in memory. The state fits into the log."""

    padding = 0

    def __init__(self, group, data_dir):
        self.group, self.path = group, data_dir / f"state-{group}"
        self.state = (0, "")
        """The index of the last proposal, and the digest."""

    def apply(self, entries):
        for entry in entries:
            self.state = (entry.index, hashlib.sha256(self.state[1].encode() + entry.data).hexdigest())
        return [None] * len(entries)

    def query(self, _):
        return self.state

    def snapshot(self):
        return [json.dumps(self.state).encode(), b" " * self.padding]

    def restore(self, chunks):
        self.state = tuple(json.loads(b"".join(chunks)))
        RESTORES[self.group] += 1


class Large(Small):
    padding = BUDGET // 16


class Durable(Small):
    """It has snapshot files too. Nothing is durable before `sync`, not even a restore."""

    def __init__(self, group, data_dir):
        super().__init__(group, data_dir)
        if self.path.exists():
            self.state = tuple(json.loads(self.path.read_text()))

    @property
    def applied_index(self):
        return self.state[0]

    def estimate_size(self):
        return 100

    def sync(self):
        """Without fsync, as the test only kills processes."""
        (new := self.path.with_suffix(".new")).write_text(json.dumps(self.state))
        new.replace(self.path)


class OnDemand(Durable):
    snapshot_on_demand = True


KINDS = (Small, Large, Durable, OnDemand)


def kind_of(group):
    return KINDS[group % len(KINDS)]


def machines(group, data_dir):
    return kind_of(group)(group, data_dir)


class Commands:
    def __init__(self, host):
        self._host = host

    async def source(self):
        return multiraft.__file__

    async def create(self, groups, addresses):
        members = [Member(number, address) for number, address in enumerate(addresses, 1)]
        await self._host.create_groups(dict.fromkeys(groups, members))

    async def write(self, groups, size):
        for group in groups:
            while True:
                with suppress(multiraft.OutcomeUnknown, multiraft.NoLeader):
                    await self._host.group(group).propose(os.urandom(size))
                    break

    async def lead(self, groups):
        for group in map(self._host.group, groups):
            while group.status().role != "leader":
                with suppress(multiraft.TransferFailed, multiraft.NoLeader):
                    await group.transfer_leadership(group.member_id)

    async def snapshot(self, groups):
        for group in groups:
            await self._host.group(group).read_barrier()
            await self._host.group(group).snapshot()

    async def states(self, groups):
        """Linearizable, so each replica has caught up."""
        return [await self._host.group(group).query(None) for group in groups]

    async def replicas(self, groups):
        found = []
        for group in map(self._host.group, groups):
            status = group.status()
            indexes = {
                name: getattr(status, name) for name in ("first_index", "last_index", "snapshot_index")
            }
            found.append({**indexes, "restores": RESTORES[group.id], "failed": status.failed})
        return found


async def main(data_dir, address):
    config = HostConfig(
        data_dir=data_dir,
        listen=address,
        max_log_bytes=BUDGET,
        segment_bytes=BUDGET // 8,
        tick_interval_s=0.02,
        election_ticks=50,
        leader_wait_s=120,
        balance_leaders=False,
    )
    async with open_host(config, machines) as host:
        while line := await trio.to_thread.run_sync(sys.stdin.readline):
            method, arguments = json.loads(line)
            try:
                answer = {"result": await getattr(Commands(host), method)(*arguments)}
            except MultiraftError as error:
                answer = {"error": repr(error)}
            print(json.dumps(answer), flush=True)  # noqa: T201 - the test reads it


if __name__ == "__main__":
    log_to_stderr("warning")
    trio.run(main, *sys.argv[1:])
