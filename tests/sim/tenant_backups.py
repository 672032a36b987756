"""`multiraft backup`, `verify` and `restore` for `tenants.py`, and `serve --restore` on a spare machine.

The commands run as they are, on a real temporary directory. Their HTTP requests call the hosts' handlers.
"""

import io
import json
import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, closing, redirect_stderr, redirect_stdout, suppress
from functools import cache, partial
from pathlib import Path
from queue import SimpleQueue
from tempfile import TemporaryDirectory, TemporaryFile
from types import SimpleNamespace
from unittest.mock import AsyncMock

import attrs
import trio

from multiraft.admin import calls
from multiraft.admin.failures import failure_of
from multiraft.cli import backup, range_backup
from multiraft.cli.admin import Answer, Api, HostRefused, HostUnreachable, NoCluster
from multiraft.cli.exits import DONE, FAILED
from multiraft.cluster import Node, admin, exports
from multiraft.cluster.bootstrap import create
from multiraft.cluster.bootstrap.labels import check_start
from multiraft.cluster.machine.machines import DIRECTORY, Directory, Machines, guarded
from multiraft.engine.host.replace import replace_file
from multiraft.engine.host.saved import saved_heads
from multiraft.errors import MultiraftError
from multiraft.label import MACHINES, Label
from multiraft.runtime import system
from multiraft.testing.simulator.node import HERE, in_simulated_thread
from multiraft.testing.simulator.world import Violation, between
from tests.sim.calls_recovery import Spare
from tests.sim.tenant_model import KEYS, machine_type

TIMEOUT_S = 3.0


class Blocking:
    """Runs blocking code in a thread, and only while the simulation stands still."""

    def __init__(self):
        self._asked, self._told = SimpleQueue(), SimpleQueue()

    def wait(self, call, *arguments):
        """In the thread: let the simulation run until `await call(*arguments)` has ended."""
        self._asked.put(partial(call, *arguments))
        if isinstance(outcome := self._told.get(), BaseException):
            raise outcome
        return outcome

    async def run(self, function):
        def start():
            nonlocal future
            future = pool.submit(function)
            future.add_done_callback(lambda _: self._asked.put(None))

        future, resume = None, start
        with ThreadPoolExecutor(1) as pool:
            while True:
                with redirect_stdout(io.StringIO()), redirect_stderr(io.StringIO()):
                    resume()
                    if (call := self._asked.get()) is None:
                        return future.result()
                try:
                    outcome = await call()
                except BaseException as error:  # also a cancellation, which comes back through the thread
                    outcome = error
                resume = partial(self._told.put, outcome)


class ShuffledPool:
    """For the fetches of one round, which run one after another in any order."""

    def __init__(self, random, _):
        self._random, self._jobs = random, []

    def submit(self, function, *arguments):
        @cache
        def outcome():
            try:
                return function(*arguments)
            except MultiraftError as error:
                return error

        def result():
            while self._jobs:
                self._jobs.pop(self._random.randrange(len(self._jobs)))()
            if isinstance(outcome(), MultiraftError):
                raise outcome()
            return outcome()

        self._jobs.append(outcome)
        return SimpleNamespace(result=result)

    def shutdown(self, **_):
        pass


class SimApi(Api):
    def __init__(self, place, exchange):
        super().__init__(place, {}, None, None)
        object.__setattr__(self, "exchange", exchange)

    def _exchange(self, _method, path, _limit_s, given):
        return self.exchange(path.partition("?")[0], json.loads(json.dumps(given)))


def _read(host, path):
    with closing(host.files.open(path)) as file:
        return file.read(0, file.size())


def _open_copy(path, *_, **__):
    file = TemporaryFile(buffering=0)  # noqa: SIM115 - the export closes it
    file.write(_read(HERE.get(), path))
    return file


class _Unobserved(Directory):
    """The fleet patches `Directory.apply` to follow its own directory group."""

    apply = Directory.apply


class _SpareMachines(Machines):
    def __call__(self, group):
        return _Unobserved() if group == DIRECTORY else super().__call__(group)


class Restored(Spare):
    """With `ranges`, a new cluster that starts from the backup. Otherwise an empty host of `open_host`."""

    def __init__(self, host, folder, ranges):
        super().__init__(host)
        self.fleet.model = SimpleNamespace(applied=lambda *_: None)
        self._folder, self._ranges = folder, ranges
        self.config = attrs.evolve(self.config, data_dir=str(folder.with_name("restored")))
        Path(self.config.data_dir).mkdir()
        self.files.make_folder(str(folder))
        for above in folder.parents:
            self.files.sync_folder(str(above))
        for file in sorted(folder.glob("*.snap")):
            replace_file(self.files, str(folder), file.name, file.read_bytes())

    def _factory(self):
        make = partial(machine_type(self.plan), self)
        return _SpareMachines(make, guarded) if self._ranges else make

    @asynccontextmanager
    async def _running(self, host, config):
        if self._ranges is None:
            yield SimpleNamespace(host=host)
            return
        host.upper.attach_label(check_start(Label(MACHINES), self.config.data_dir, str(self._folder)))
        Path(self.config.data_dir, "host.json").touch()  # noqa: ASYNC240 - it marks a restart
        config = attrs.evolve(config, restore=str(self._folder), ranges=self._ranges)
        node = Node(host, config)
        node.cluster.home.listen = AsyncMock()  # it would wait for other hosts
        async with node.running() as cluster:
            yield cluster


class TenantBackups:
    def __init__(self, fleet, patch):
        self._fleet, self._model, self._random = fleet, fleet.model, fleet.world.random("backups")
        self._blocking, self._body, self._failures, self.has_ended = Blocking(), None, 0, False
        self._cut_from = "z"
        """In hexadecimal digits. Requests for this key and later ones are lost during one command."""

        def no_database(*_):
            raise NoCluster

        async def body():
            return self._body

        pause = partial(self._blocking.wait, trio.sleep)
        patch.setattr(backup, "_save_consistently", no_database)  # it would start a second event loop
        patch.setattr(range_backup, "ThreadPoolExecutor", partial(ShuffledPool, self._random))
        patch.setattr(range_backup, "time", SimpleNamespace(sleep=pause))
        patch.setattr("multiraft.cli.host.AT_ONCE", 1)
        patch.setattr(system, "sync_all", lambda _: None)
        patch.setattr(admin, "_body", body)
        patch.setattr(exports, "open", _open_copy, raising=False)
        patch.setattr(exports, "os", SimpleNamespace(**vars(os) | {"urandom": self._random.randbytes}))
        patch.setattr("multiraft.cluster.client.os", SimpleNamespace(urandom=self._random.randbytes))
        patch.setattr("multiraft.cluster.bootstrap.node.run_in_thread", in_simulated_thread)
        patch.setattr(exports, "CHUNK_BYTES", 700)
        for module in (admin, calls, create, exports):
            patch.setattr(module, "run_in_thread", in_simulated_thread)

    async def run(self):
        """One backup after another, until the faults end."""
        fleet = self._fleet
        while not fleet.calm:
            if fleet.group_ids and (hosts := [host for host in fleet.hosts if host.ready]):
                self._random.shuffle(hosts)
                with TemporaryDirectory() as root:
                    await self._take(Path(root, "backup"), hosts, per_group=self._random.random() < 0.25)
            await trio.sleep(between(self._random, 0.2, 2))
        self.has_ended = True

    def _count(self, outcome):
        self._fleet.world.log("backup", outcome)
        self._fleet.clients.outcomes[outcome] += 1

    async def _take(self, folder, hosts, *, per_group):
        """The command is repeated, through other hosts, until it reports a complete backup."""
        since, self._failures = self._model.begin(), 0
        for runs, host in enumerate(hosts if per_group else hosts[:3]):
            self._cut_from = self._random.choice(KEYS[1:]).hex() if self._random.random() < 0.25 else "z"
            api = SimApi(host.name, partial(self._blocking.wait, self._exchange, host, folder.parent))
            command = partial(backup.backup.callback.__wrapped__, folder, None, 0, per_group, TIMEOUT_S, api)
            try:
                status = await self._blocking.run(partial(command, as_json=True))
            except (HostRefused, HostUnreachable) as error:
                if "another directory" in str(error) and (runs or per_group):
                    return self._count("backup outdated")
                status = FAILED
            if status == DONE:
                break
            self._count("backup incomplete")
            if not per_group and not self._failures:
                raise Violation("a backup has failed, although all its requests were answered")
            if not per_group and _verifies(folder):
                raise Violation("a backup that has failed passes `verify`")
        else:
            return None
        await self._check(host, folder, since, per_group)
        return self._count("per-group backup" if per_group else "resumed backup" if runs else "backup")

    async def _check(self, host, folder, since, per_group):
        """A per-group backup can have a range whose drop has begun. A restored cluster completes that."""
        files = {int(file.stem): file for file in folder.glob("*.snap")}
        dropping = [head.key_range for _, head in saved_heads(files).values() if per_group and head.sealed]
        keys = [key for key in KEYS if not any(key in each for each in dropping)]
        lasting = [key for key in keys if self._model.had_range(key, since)]
        found = await self._restore(host, folder, per_group) if files else {}
        for key in filter(found.__contains__, keys):
            self._model.read(key, found[key], since)
        if lacking := [key for key in lasting if key not in found]:
            raise Violation(f"the backup lacks {lacking}, which had a range all the time")

    async def _exchange(self, host, scratch, path, body):
        """A request of the command. Ranges often change just before it."""
        random, answers, ended = self._random, [], trio.CancelScope(relative_deadline=TIMEOUT_S)

        async def serve(node):
            HERE.set(host)
            answers.append(await self._answer(node, scratch, path, body))
            ended.cancel()

        key, is_calm = (body or {}).get("key", ""), self._fleet.calm
        if key and not is_calm and random.random() < 0.5:
            await self._fleet.operators.reshape()
        if host.ready and (is_calm or (random.random() > 0.02 and key < self._cut_from)):
            host.tasks.start_soon(serve, host.node)
            with ended:
                await trio.sleep_forever()
        self._fleet.world.log("backup", f"{path} at {host.name}: {[each.status for each in answers]}")
        self._failures += not answers or answers[0].status != 200
        if not answers:
            raise HostUnreachable(f"{host.name} did not answer")
        return answers[0]

    async def _answer(self, *request):
        try:
            status, value = 200, await self._handle(*request)
        except MultiraftError as error:
            status, value = failure_of(error).status, failure_of(error).body()
        if isinstance(value, bytes):
            return Answer(status, "application/cbor", value)
        return Answer(status, "application/json", json.dumps(value).encode())

    async def _handle(self, node, scratch, path, body):
        match path.split("/"):
            case ["cluster", "export"]:
                self._body = body
                return await admin._Routes(node, None).export()
            case ["cluster"]:
                return await admin.described(node, trio.Lock())
            case ["status"]:
                page = await self._handle(node, scratch, "groups", body)
                return page | {
                    "address": node.host.address,
                    "cluster_id": node.host.config.cluster_id,
                    "statistics": {},
                }
            case ["groups"]:
                return await calls.list_groups(calls.Call(node.host, 0, {"after": 0, "limit": 100}))
            case ["groups", group]:
                return await calls.get_group(calls.Call(node.host, int(group), {}))
            case ["groups", group, "snapshot"]:
                taken = await calls.take_snapshot(calls.Call(node.host, int(group), body))
                with suppress(FileNotFoundError):  # a later snapshot has replaced it
                    (scratch / group).write_bytes(_read(HERE.get(), taken["path"]))
                return taken | {"path": str(scratch / group)}
            case ["groups", group, "restore"]:
                return await calls.restore_group(calls.Call(node.host, int(group), body | {"limits": None}))
        raise NotImplementedError(path)

    async def _restore(self, host, folder, per_group):
        """Returns the restored lists. The power may fail during the first start."""
        if not _verifies(folder):
            raise Violation("a complete backup does not pass `verify`")
        ranges = self._random.choice(("explicit", None, *([] if per_group else ["auto", "auto"])))
        spare = Restored(host, folder, ranges)

        async def restore_groups(node):
            HERE.set(spare)
            api = SimApi(spare.name, partial(self._blocking.wait, self._answer, node, None))
            command = partial(backup.restore.callback.__wrapped__, folder, False, False, None, False, False)
            if await self._blocking.run(partial(command, TIMEOUT_S, api, as_json=True)) != DONE:
                raise Violation("`multiraft restore` fails for a complete backup")
            self._count("restore command")
            states = [await group.query(None) for group in node.host.groups.values()]
            return {key: items for state in states for key, items in state.items()}

        if ranges is None:
            return await spare.run(restore_groups)
        if self._random.random() < 0.3:
            spare.start()
            await trio.sleep(between(self._random, 0, 0.15))
            spare.stop(power_lost=True)
        return await spare.run(self._check_restored)

    async def _check_restored(self, node):
        if not node.router.table.allocation.explicit:
            raise Violation("the restored cluster does not have explicit ranges")
        found = {
            key: items
            async for part in node.scan(b"", None, lambda *_: None)
            for key, items in part.answer.items()
        }
        async with trio.open_nursery() as nursery:
            for key, items in found.items():
                nursery.start_soon(self._check_receipts, node, key, items)
        return found

    async def _check_receipts(self, node, key, items):
        """Repeat the keyed writes around the backup's moment. Only those that it lacks are applied."""
        life, *names = items
        had = [each for each in names if b"/" in each][-3:]
        later = [each for each in self._model.lists[key, life][len(names) :] if b"/" in each][:2]
        for data in (*had, *later, *later[:1]):
            result = await node.propose(key, data, idempotency_key=data.partition(b"/")[0])
            if result[:2] != [life, [life, *names, *later].index(data)]:
                raise Violation(f"after a restore of {items[-9:]}, a repeat of {data} returns {result}")
            self._fleet.clients.outcomes["restored receipts" if data in had else "writes after a backup"] += 1
        if (now := (await node.query(key, None))[key]) != [*items, *later]:
            raise Violation(f"after a restore of {items[-9:]}, repeats of {had + later} give {now[-9:]}")


def _verifies(folder):
    with suppress(MultiraftError), redirect_stdout(io.StringIO()):
        return backup.verify.callback(folder, as_json=True) == DONE
    return False
