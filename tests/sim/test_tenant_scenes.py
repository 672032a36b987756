"""Failures of `connect_cluster` and of backups that random seeds of `tenants.py` rarely reach."""

from functools import partial
from math import inf

import attrs
import pytest
import trio

from multiraft.cluster import connect_cluster
from multiraft.cluster.exports import Exports
from multiraft.errors import NoLeader, OutcomeUnknown, RangeChanged
from multiraft.messages import Appends
from multiraft.served.service import ClusterService
from multiraft.testing.simulator.node import HERE
from multiraft.types import DIRECTORY
from tests.clients.network import address_of
from tests.sim.ending import open_run
from tests.sim.fleet import Fleet, run_fleet
from tests.sim.tenant_model import KEYS
from tests.sim.tenants import TenantFleet, draw_tenant_plan

pytestmark = pytest.mark.slow


class Scene(TenantFleet):
    """Three hosts without random faults or calls, and two ranges: from `a` to `c`, and from `c` on."""

    async def live(self):
        async with open_run(self.world) as self.nursery:
            Fleet._come(self)
            await self._need("every host is in the cluster", self._all_are_up)
            self.nursery.start_soon(self._play, ended := trio.Event())
            await self._need("the script has ended", ended.is_set)

    async def _play(self, ended):
        HERE.set(self.hosts[0])
        self.node, self.calm = self.hosts[0].node, True
        self.left, self.right = (
            await self.node.create_range(b"a", b"c"),
            await self.node.create_range(b"c", None),
        )
        await trio.sleep(2)
        self.served.serve()
        addresses = [*map(address_of, self.hosts)]
        async with connect_cluster(addresses, attempt_s=4, timeout_s=5, direct=False) as self.client:
            await self.script(self)
        ended.set()

    async def set_boundary(self, key, is_wanted):
        def is_done():
            row = self.node.router.table.find(key)  # none while only one side of a split has reported
            return row is not None and (row.key_range.start == key) == is_wanted

        if not is_done():
            self.model.possible["split" if is_wanted else "merge", key] += 1
            await (self.node.split if is_wanted else self.node.merge)(key)
        while not is_done():  # noqa: ASYNC110 - it comes with the log
            await trio.sleep(0.05)


@pytest.fixture
def play(monkeypatch):
    def run(script):
        plan = attrs.evolve(draw_tenant_plan(1), hosts=3, faults=(), sync_s=0.001, jitter_s=0.001)
        scene = Scene(plan, None, monkeypatch)
        scene.script = script
        run_fleet(scene)
        return scene.clients.outcomes

    return run


def lose_next_reply(scene, monkeypatch, method, meanwhile):
    async def run(service, request):
        result = await real(service, request)
        if request.method == method:
            monkeypatch.setattr(ClusterService, "_run", real)
            await meanwhile()
            scene.served._cut(scene.client._hosts())
            await trio.sleep_forever()
        return result

    real = ClusterService._run
    monkeypatch.setattr(ClusterService, "_run", run)
    monkeypatch.setattr(ClusterService, "start", lambda *_: False)  # every call comes to `_run`


def test_a_keyed_write_stays_in_doubt_if_its_repeat_is_refused(play, monkeypatch):
    async def script(scene):
        lose_next_reply(scene, monkeypatch, "propose", partial(scene.node.drop_range, b"a"))
        with pytest.raises(OutcomeUnknown):
            await scene.clients._write(scene.client, b"a1/", idempotency_key="a1")

    play(script)


def test_a_drop_whose_reply_is_lost_spares_the_next_range(play, monkeypatch):
    async def script(scene):
        lose_next_reply(scene, monkeypatch, "drop_range", partial(scene.node.create_range, b"a", b"c"))
        with pytest.raises(OutcomeUnknown):
            await scene.client.drop_range(b"a")
        assert scene.model.life(b"a") not in (None, scene.left)

    play(script)


def test_a_batch_is_not_resent_if_one_of_its_ranges_has_no_leader(play):
    async def script(scene):
        await scene.node.configure(copies=1, paused=True)
        await scene.node.move(scene.left, [scene.hosts[0].address])
        await scene.node.move(scene.right, [scene.hosts[2].address])
        await trio.sleep(5)
        scene.hosts[2].stop(power_lost=False)
        await trio.sleep(1)
        scene.model.possible.update([b"a1", b"c1"])
        with pytest.raises(NoLeader):
            await scene.client.propose_many([(b"a", b"a1"), (b"c", b"c1")])
        assert scene.model.lists[b"a", scene.left] == [b"a1"]

    play(script)


def test_an_index_of_a_merged_range_is_not_read_as_one_of_its_successor(play):
    async def script(scene):
        await scene.set_boundary(b"c", False)
        await scene.set_boundary(b"c", True)
        with pytest.raises(RangeChanged) as changed:
            await anext(scene.client.entries(b"c", 0, group=scene.right))
        assert changed.value.group == scene.left

    play(script)


@pytest.mark.parametrize(("lags", "per_group"), [("table", False), ("range", False), ("range", True)])
def test_a_backup_through_a_lagging_host_has_all_ranges_and_writes(
    play, monkeypatch, tmp_path, lags, per_group
):
    async def script(scene):
        def send(source, address, lane, items):
            if address == lagging.address and scene.world.now < until:
                items = [each for each in items if each[0] != group and not isinstance(each[2], Appends)]
            return not items or real(source, address, lane, items)

        group = DIRECTORY if lags == "table" else scene.left
        await scene.node.drop_range(b"c")
        await trio.sleep(0.2)
        lagging = next(
            each for each in scene.hosts[1:] if each.node.host.group(group).status().role != "leader"
        )
        real, until = scene.network.send, inf
        monkeypatch.setattr(scene.network, "send", send)
        if lags == "table":
            await scene.node.create_range(b"c", None)
        await scene.clients._propose(scene.node, b"a")
        until = scene.world.now + 0.2
        await scene.backups._take(tmp_path / "backup", [lagging] * 3, per_group=per_group)

    assert play(script).keys() & {"backup", "resumed backup", "per-group backup"}


@pytest.mark.parametrize(
    ("requests", "outcome"),
    [
        ({"a": [""], "c": ["c"]}, "backup"),
        ({"a": ["bc"], "b": [None, "bcd"], "c": ["bc"]}, "backup"),
        ({"a": [None, None, ""], "c": ["cd"], "d": ["cd"]}, "backup"),
        ({"c": [None, None, None]}, "resumed backup"),
    ],
)
def test_a_backup_has_each_key_once_whichever_ranges_it_meets(play, monkeypatch, tmp_path, requests, outcome):
    """`requests` has, for each request for a key, the boundaries at that time, or None if it is refused."""

    async def script(scene):
        async def begin(exports, key):
            if (wanted := next(steps.get(key, iter(())), "*")) is None:
                raise NoLeader
            for each in KEYS[1:] if wanted != "*" else ():
                await scene.set_boundary(each, each in wanted.encode())
            return await real(exports, key)

        real, steps = Exports.begin, {key.encode(): iter(each) for key, each in requests.items()}
        monkeypatch.setattr(Exports, "begin", begin)
        for key in KEYS:
            await scene.clients._propose_keyed(scene.node, key)
        await scene.backups._take(tmp_path / "backup", scene.hosts, per_group=False)

    assert play(script)[outcome] == 1
