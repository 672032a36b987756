"""Host ids and generations are random numbers: a lower one is as foreign as a higher one.

`off` and `host_off` are added to the number that a check expects.
"""

import attrs
import cbor2
import pytest

from multiraft.cluster.bootstrap.identity import shares
from multiraft.engine.environment import Merged
from multiraft.engine.groups.host_state import as_keeper
from multiraft.engine.groups.members import predefined
from multiraft.engine.groups.meta import GroupMeta
from multiraft.engine.groups.unions import Freeze, Union
from multiraft.engine.groups.waiters import TaskWaiter
from multiraft.engine.host.check.replica import CALL
from multiraft.engine.host.farewell import CLOSES
from multiraft.engine.host.identity import start_identity
from multiraft.engine.membership.failures import Failures
from multiraft.engine.membership.witnesses import Testimony as Witness
from multiraft.engine.snapshots.send import sendable
from multiraft.errors import ClusterMismatch, MembershipRejected, NotMember
from multiraft.interfaces import SnapshotOffer
from multiraft.messages import Answer as Reply
from multiraft.messages import (
    BeatAcks,
    Disowned,
    Hello,
    JoinAnswer,
    JoinRequest,
    Lane,
    Message,
    MessageType,
    OtherGeneration,
    Pulse,
    Question,
    Row,
    Run,
)
from multiraft.testing.simulator.node import HERE
from multiraft.types import DIRECTORY, Member
from tests.cluster.tenant_fleet import start
from tests.host.test_recovery import data_of, force
from tests.peers.test_bindings import packed, refused
from tests.ranges.simulated_cluster import simulated
from tests.scheduler.bench_host import Answer, BenchHost
from tests.scheduler.test_apply_paths import forwarded

GENERATION = 50
OWN, PEER, THIRD = 10, 20, 30
"""Ids of the members, and of their hosts."""
MEMBERS = predefined([Member(each, f"h{each}:1") for each in (OWN, PEER, THIRD)])

around = pytest.mark.parametrize("off", [0, -1, 1])
either = pytest.mark.parametrize(("host_off", "off"), [(0, 0), (-1, 0), (1, 0), (0, -1), (0, 1)])


def hello(host_off=0):
    return Hello("c", PEER + host_off, 1, f"h{PEER}:1")


class Replica(BenchHost):
    """A host with one group, whose other members the test plays."""

    def __init__(self, members=MEMBERS):
        super().__init__(number=OWN)
        self.registry.create_groups({7: (members, GroupMeta(OWN, GENERATION))}, Answer())
        self.settle()
        self.group, self.pulses = self.scheduler.groups[7], 0
        self.raft = self.group.raft

    def receive(self, item, host_off=0):
        self.scheduler.receive(hello(host_off), Lane.BULK, [item])
        self.settle()

    def say(self, kind, sender=PEER, **fields):
        self.hear(self.group, sender, kind, **{"term": 2, **fields})
        self.settle()

    def sent(self, kind):
        return [item[2] for to, _, item in self.wires.sent if to == hello().address and type(item[2]) is kind]

    def open_session(self, host_off=0):
        self.scheduler.peer_up(hello(host_off), Lane.LIVENESS)
        self.receive((0, 0, Pulse(1, 0, 0, 0, 0, False, [])), host_off)
        self.receive((0, 0, Pulse(1, self.sent(Pulse)[-1].half, 0, 0, 0, False, [])), host_off)

    def pulse(self, *row, host_off=0, ack=0):
        self.pulses += 1
        self.receive(
            (0, 0, Pulse(1, self.sent(Pulse)[-1].half, self.pulses, 0, ack, False, [*row])), host_off
        )


def follower():
    """Attached to its leader, with entry 3 uncommitted."""
    host = Replica()
    host.say(MessageType.HEARTBEAT, commit=1)
    host.open_session()
    host.say(MessageType.APP, log_term=1, index=1, commit=2, runs=[Run.of([b"w", b"x"], first=2, term=2)])
    return host


def leader(voter=PEER):
    host = Replica()
    host.scheduler._steps.stand(host.group)
    host.settle()
    host.say(MessageType.PRE_VOTE_RESP, voter)
    host.say(MessageType.VOTE_RESP, voter)
    host.acknowledge(host.group, voter)
    return host


@either
@pytest.mark.parametrize("kind", ["append", "beat", "commit", "ack"])
def test_a_commit_on_a_fast_path(kind, host_off, off):
    host = leader() if kind == "ack" else follower()
    host.propose(host.group, b"x")
    host.settle()
    host.receive(packed(kind, 7, GENERATION + off, OWN, 2, PEER), host_off)
    assert host.raft.committed == (2 if host_off or off else 3)


@either
@pytest.mark.parametrize("is_packed", [False, True])
def test_a_later_term(is_packed, host_off, off):
    host = leader()
    plain = (7, GENERATION + off, Message(MessageType.HEARTBEAT, OWN, PEER, 9))
    host.receive((0, 0, BeatAcks([7, GENERATION + off, OWN, PEER, 9])) if is_packed else plain, host_off)
    assert host.raft.term == (2 if host_off or off else 9)
    assert bool(refused(host)) == bool(host_off)


@either
def test_the_answer_to_a_heartbeat(host_off, off):
    host = leader()
    host.raft.progress[PEER].recent_active = False
    host.receive((0, 0, BeatAcks([7, GENERATION + off, OWN, PEER, 2])), host_off)
    assert host.raft.progress[PEER].recent_active == (not (host_off or off))


@around
def test_a_message_while_the_binding_waits_for_the_disk(off):
    host = Replica()
    host.hear(host.group, PEER, MessageType.HEARTBEAT, term=2)
    host.hear(host.group, PEER, MessageType.HEARTBEAT, term=9, host_id=PEER + off)
    host.passes()
    assert bool(refused(host)) == bool(off)
    host.settle()
    assert host.raft.term == (2 if off else 9)


@pytest.mark.parametrize("off", [-1, 1])
def test_a_message_that_waits_for_its_binding_does_not_reach_the_next_generation(off):
    host = Replica()
    host.hear(host.group, PEER, MessageType.HEARTBEAT, term=9)
    host.passes()
    assert force(host, host.group, GENERATION + off).raft.term < 9


@around
def test_being_disowned(off):
    host = follower()
    host.receive((7, GENERATION, Disowned(OWN, OWN + off)))
    assert (host.group.failed is None) == bool(off)


@around
@pytest.mark.parametrize("theirs", [0, -2, 2, 3])
def test_a_notice_of_another_generation(theirs, off):
    host = follower()
    host.group.meta = attrs.evolve(host.group.meta, former={GENERATION + 3: 1})
    host.receive((7, GENERATION + theirs, OtherGeneration(OWN, GENERATION + off)))
    assert bool(host.group.status().warnings) == (abs(theirs) == 2 and not off)


@either
def test_a_commit_in_a_pulse(host_off, off):
    host = follower()
    host.pulse(Row.COMMITTED, 7, GENERATION + off, 2, PEER, 3, host_off=host_off)
    assert host.raft.committed == (2 if host_off or off else 3)


@around
def test_a_leader_that_steps_down(off):
    host = follower()
    host.pulse(Row.RELEASED, 7, GENERATION + off, 2, PEER, OWN)
    assert (host.raft.leader == PEER) == bool(off)


@either
def test_an_attachment_confirms_reads(host_off, off):
    host = leader()
    host.open_session(host_off)
    host.pulse(Row.ATTACH, 7, GENERATION + off, 2, OWN, PEER, host_off=host_off)
    host.tick(3 * host.config.heartbeat_ticks)
    assert (host.raft.progress[PEER].attachment is None) == bool(host_off or off)
    host.group.start_barrier(read := Answer())
    host.settle()
    host.pulse(ack=max(each.beat for each in host.sent(Pulse)), host_off=host_off)
    assert read.told == (not (host_off or off))


@around
def test_a_host_that_changes_while_a_read_waits(off):
    host = leader()
    host.open_session()
    host.pulse(Row.ATTACH, 7, GENERATION, 2, OWN, PEER)
    host.tick(host.config.heartbeat_ticks)
    host.group.start_barrier(read := Answer())
    host.settle()
    host.pulse(ack=max(each.beat for each in host.sent(Pulse)), host_off=off)
    assert read.told == (not off)


@around
def test_the_end_of_an_attachment(off):
    host = leader()
    host.open_session()
    host.pulse(Row.ATTACH, 7, GENERATION, 2, OWN, PEER)
    host.pulse(Row.LEFT, 7, GENERATION + off, 2, OWN, PEER)
    assert (host.raft.progress[PEER].attachment is None) == (not off)


@around
@pytest.mark.parametrize("claims", [False, True])
def test_a_request_to_join_under_a_bound_id(claims, off):
    host, request = (
        follower(),
        JoinRequest(1, PEER, hello().address if claims else "moved:1", voter=True, add=True),
    )
    host.receive((7, 0, request.claiming() if claims else request), off)
    assert any(each.refused for each in host.sent(JoinAnswer)) == bool(off)
    assert bool(forwarded(host)) == (not (off or claims))


@around
def test_reports_of_stopped_replicas(off):
    host = Replica()
    failures = Failures(host.group.host, host.scheduler.questions)
    failures.ask([host.group])
    host.settle()
    rows = [(7, GENERATION + off, member, "apply raised") for member in (PEER, THIRD)]
    host.receive((0, 0, Reply(host.sent(Question)[-1].number, cbor2.dumps(rows))))
    assert (failures.verdict(host.group) is None) == bool(off)


@around
def test_the_route_to_a_member_whose_address_has_another_host(off):
    host = follower()
    host.scheduler.questions.link("moved:1")
    host.scheduler.peer_up(hello(off), Lane.BULK)
    host.scheduler.peer_up(attrs.evolve(hello(), address="moved:1"), Lane.BULK)
    host.settle()
    assert host.group.routes[PEER].address == ("moved:1" if off else hello().address)


@around
def test_a_split_finds_its_new_group(off):
    host = Replica()
    host.registry.reserve({8: [GENERATION]}, Answer())
    assert host.registry.has(7, GENERATION + off) == host.registry.has(8, GENERATION + off) == (not off)


@around
def test_the_records_of_a_merge(off):
    host = Replica()
    merged = attrs.evolve(MEMBERS, unions=(Union(3, 8, GENERATION, 2, (OWN,)),))
    assert merged.has_taken(8, [GENERATION + off]) == (not off)
    unions = host.registry._unions
    unions.env.departed.merged[8] = Merged(7, GENERATION, 2, OWN)
    assert (unions.noted(8, GroupMeta(OWN, GENERATION + off)) is None) == bool(off)


@around
def test_a_later_member_can_witness_a_failed_merge_only_after_a_recovery(off):
    witness = Witness(OWN, (GENERATION + off, GENERATION), attrs.evolve(MEMBERS, version=9))
    assert witness.spares(Replica().group, Freeze(6, GENERATION, 3, (PEER, THIRD))) == bool(off)


@around
def test_a_freeze_names_the_left_groups_generation(off):
    host = leader()
    host.registry.create_groups({6: (MEMBERS, GroupMeta(OWN, GENERATION))}, Answer())
    host.settle()
    step = Freeze(6, GENERATION + off, MEMBERS.version, (OWN, PEER, THIRD))
    objection = host.scheduler.splits.merges.objection(host.group, step)
    assert ("the members of group 6" in str(objection)) == bool(off)


@pytest.mark.parametrize(("host_off", "off"), [(-1, 0), (1, 0), (0, -1), (0, 1)])
def test_the_offer_of_a_snapshot(host_off, off):
    host = follower()
    offer = SnapshotOffer(7, GENERATION + off, PEER, OWN, 2, host.group.log.snapshot_point, 10, b"d")
    with pytest.raises(NotMember):
        host.scheduler.snapshot_sink(hello(host_off), offer)


@around
def test_a_sender_that_is_bound_while_its_snapshot_arrives(off):
    host = Replica()
    announce = host.transfer_snapshot(host.group, 9, sender=PEER)
    host.say(MessageType.HEARTBEAT, host_id=PEER + off)
    announce()
    host.settle()
    assert data_of(host.group) == ([] if off else [b"x"])


@around
@pytest.mark.parametrize("is_announced", [False, True])
def test_a_generation_that_changes_while_a_snapshot_arrives(is_announced, off):
    host = Replica(members=None)
    announce = host.transfer_snapshot(host.group, 9, MEMBERS, sender=PEER)
    if is_announced:
        announce()
    host.scheduler.adopt_generation(host.group, GENERATION + off)
    if not is_announced:
        announce()
    host.settle()
    assert (data_of(host.group), host.group.failed) == ([] if off else [b"x"], None)


@around
def test_a_snapshot_for_a_member_that_is_replaced_meanwhile(off):
    host = Replica(members=None)
    peer, offer, sink = host.transfer_snapshot(host.group, 9, MEMBERS, sender=PEER).args
    host.scheduler.snapshot_received(peer, attrs.evolve(offer, to=OWN + off), sink)
    host.settle()
    assert data_of(host.group) == ([] if off else [b"x"])


@around
def test_only_a_snapshot_of_this_generation_is_sent(off):
    host = follower()
    host.scheduler.want_snapshot(host.group, Answer())
    host.settle()
    host.group.snapshot_file = attrs.evolve(host.group.snapshot_file, generation=GENERATION + off)
    assert (sendable(host.group) is None) == bool(off)


@pytest.mark.parametrize("off", [-1, 1])
def test_a_member_that_speaks_from_elsewhere_is_dialed_if_its_address_has_another_host(off):
    host = follower()
    host.scheduler.peer_up(hello(off), Lane.BULK)
    item = (7, GENERATION, Message(MessageType.PRE_VOTE, OWN, PEER, 3))
    host.scheduler.receive(attrs.evolve(hello(), address="moved:1"), Lane.BULK, [item])
    host.settle()
    assert host.scheduler.questions.knows("moved:1")


@around
def test_an_address_that_leads_to_this_host_itself(off):
    host = Replica()
    host.scheduler.peer_up(attrs.evolve(hello(), host_id=OWN + off), Lane.BULK)
    assert host.group.routes[PEER].misfit == (not off)


@around
def test_a_missing_members_host_at_the_address_of_another(off):
    host = follower()
    missing = host.group.routes[PEER]
    host.scheduler.peer_up(attrs.evolve(hello(off), address=f"h{THIRD}:1"), Lane.BULK)
    host.settle()
    assert bool(missing.left_for) == (host.group.routes[PEER] is not missing) == (not off)


@pytest.mark.parametrize("other", ["a", "z"])
def test_the_cluster_of_a_data_directory(other):
    files = BenchHost().files
    start_identity(files, "/data", "m", lambda _: 1)
    with pytest.raises(ClusterMismatch):
        start_identity(files, "/data", other, lambda _: 1)


@around
@simulated
async def test_what_other_hosts_ask_about_a_group(fleet, off):
    asking, host = (each.node.host for each in await start(fleet, 2))
    group = host.group(DIRECTORY)
    generation = group.generation + off
    assert shares(host, [(DIRECTORY, generation)]) == (not off)
    reply = await asking.call(
        host.address, CALL, cbor2.dumps(["close", DIRECTORY, generation, group.member_id, b""])
    )
    assert (b"another replica" in reply) == bool(off)
    if off:
        with pytest.raises(MembershipRejected):
            host._agree(group, generation, asking.address)


@either
@simulated
async def test_only_the_start_that_said_farewell_counts_as_closing(fleet, host_off, off):
    (host,) = await start(fleet, 1)
    farewell, hear = host.node.host._calls.farewell, host.scheduler.questions.responds[CLOSES]
    closing, found = attrs.evolve(hello(), epoch=5), attrs.evolve(hello(host_off), epoch=5 + off)
    hear(closing, b"")
    farewell.link_up(found)
    assert farewell.closes(closing.address) == (found == closing)
    hear(closing, b"")
    farewell.link_down(closing.address)
    assert farewell.has_left(found) == (found == closing)


@around
@simulated
async def test_a_cluster_believes_only_the_host_that_its_table_lists(fleet, off):
    first, other = await start(fleet, 2)
    cluster = first.node
    await cluster.host.group(DIRECTORY).read_barrier()
    row = cluster.router.table.host_at(other.address)
    first.scheduler.questions.link(other.address).host_id += off
    assert cluster.overseer._number_at(other.address) == (0 if off else row.number)
    assert (await cluster._copies(row) is None) == bool(off)


@around
@simulated
async def test_a_dropped_replica_gets_a_tombstone_unless_its_generation_is_its_id(fleet, off):
    (first,) = await start(fleet, 1)
    host, members = first.node.host, predefined([Member(1, first.address), Member(2, "h9:1")])
    host._registry.create_groups({70: (members, GroupMeta(1, 70 + off))}, waiter := TaskWaiter())
    HERE.set(first)
    with as_keeper():
        await host.drop_replica(*await waiter.wait())
    assert ((70, 1) in host._tombstones) == bool(off)
