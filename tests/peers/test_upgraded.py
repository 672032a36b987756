"""A host learns that all hosts run this release only when none can go back any more."""

import pytest

from multiraft.engine.groups.members import predefined
from multiraft.engine.groups.meta import GroupMeta
from multiraft.engine.host.upgrade_note import NAME
from multiraft.engine.peers.upgraded import ASK, YES
from multiraft.protocols import PROTOCOL_OLDEST
from multiraft.types import Member
from tests.scheduler.bench_host import Answer
from tests.snapshots.hosts import Hosts, InMemory

pytestmark = pytest.mark.slow


def knows(hosts, site):
    """The first question has it ask the others."""
    site.upgraded.are_all()
    hosts.tick(25)
    return site.upgraded.are_all()


def test_not_while_a_host_of_the_release_before_runs_or_may_return():
    hosts = Hosts(InMemory, {1: 100}, first_protocol=PROTOCOL_OLDEST)
    old, _, new = hosts.sites
    assert not knows(hosts, new)
    old.cut_power()
    new.cut_power()
    new.start()
    assert not knows(hosts, new)
    old.start()
    assert knows(hosts, new)


@pytest.mark.parametrize("source", ["its note", "a peer"])
def test_a_host_that_is_down_does_not_undo_it(source):
    hosts = Hosts(InMemory, {1: 100})
    down, peer, asker = hosts.sites
    assert knows(hosts, peer)
    assert knows(hosts, asker)
    down.cut_power()
    asker.cut_power()
    if source == "its note":
        del peer.questions.hears[ASK]
    else:
        asker.files.remove(f"/data/{NAME}")
    asker.start()
    assert knows(hosts, asker)


def test_a_host_does_not_speak_for_one_that_it_shares_no_group_with():
    hosts = Hosts(InMemory, {1: 100})
    asker = hosts.sites[2]
    members = predefined([Member(3, asker.address), Member(4, "h4:1")])
    asker.host.registry.create_groups({7: (members, GroupMeta(3))}, Answer())
    hosts.tick(5)
    assert not knows(hosts, asker)


def test_the_question_and_its_answer_are_about_the_release_of_the_older_side():
    hosts = Hosts(InMemory, {1: 100}, first_protocol=PROTOCOL_OLDEST)
    (old, _, new), answers = hosts.sites, []
    old.questions.hears[YES] = lambda peer, _: answers.append(peer.address)
    old.questions.tell(new.address, ASK, b"")
    old.questions.tell(new.address, YES, b"")
    hosts.tick(5)
    assert answers == [new.address]
    old.cut_power()
    new.cut_power()
    new.start()
    assert not knows(hosts, new)
