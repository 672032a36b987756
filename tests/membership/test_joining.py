"""No form of a join request gives a host an id that is spent, or belongs to another host."""

import pytest

from multiraft.engine.groups.members import Change, Step, Verb
from multiraft.errors import MemberRemoved
from multiraft.messages import (
    ConfChange,
    EntryKind,
    Hello,
    JoinAnswer,
    JoinRequest,
    Lane,
    Message,
    MessageType,
    Removal,
    Run,
)
from tests.host.test_recovery import follow
from tests.scheduler.bench_host import BenchHost
from tests.scheduler.test_apply_paths import forwarded, send


def ask(host, form, member, address, host_id):
    """Returns "refused", "granted" or "proposed"."""
    request = JoinRequest(1, member, address, voter=True, add=True)
    request = request.claiming() if form == "claim" else request
    host.scheduler.receive(Hello("c", host_id, 1, address), Lane.BULK, [(7, 0, request)])
    host.settle()
    answers = [item[2] for _, _, item in host.wires.sent if type(item[2]) is JoinAnswer]
    if forwarded(host):
        return "proposed"
    return "refused" if answers[-1].refused else "granted"


@pytest.mark.parametrize(
    ("member", "address", "host_id", "claim", "add"),
    [
        pytest.param(5, "h5:1", 5, "granted", "proposed", id="new"),
        pytest.param(2, "h2:1", 2, "granted", "granted", id="repeated"),
        pytest.param(2, "moved:1", 2, "refused", "proposed", id="moved"),
        pytest.param(2, "other:1", 9, "refused", "refused", id="another host"),
        pytest.param(2, "h2:1", 9, "refused", None, id="wiped"),
        pytest.param(3, "h3:1", 3, "refused", "refused", id="removed"),
    ],
)
def test_an_id_is_given_only_to_its_own_host(member, address, host_id, claim, add):
    host = BenchHost()
    group = follow(host, b"a")
    send(host, group, Change((Step(Verb.REMOVE, 3),)))
    for form, expected in (("claim", claim), ("add", add)):
        assert expected is None or ask(host, form, member, address, host_id) == expected


@pytest.mark.parametrize("form", ["claim", "add"])
def test_a_removed_member_grants_nothing(form):
    host = BenchHost()
    group = follow(host, b"a")
    send(host, group, Change((Step(Verb.REMOVE, 1),)))
    assert isinstance(group.removed, MemberRemoved)
    assert ask(host, form, 2, "h2:1", 2) == "refused"


def test_a_member_is_told_of_its_removal_only_once_the_joint_configuration_is_left():
    """One that is told never stands, and may be the only one that can win."""
    host = BenchHost()
    group = follow(host, b"a")
    leave = Run.of([ConfChange().encode()], EntryKind.CONF_CHANGE_V2)
    for entry in (Change((Step(Verb.REMOVE, 3), Step(Verb.ADD, 4, "h4:1"))), leave):
        send(host, group, entry)
        misdirected = Message(MessageType.HEARTBEAT, 9, 3, 2)
        host.scheduler.receive(Hello("c", 3, 1, "h3:1"), Lane.BULK, [(7, group.generation, misdirected)])
        host.settle()
        assert any(type(item[2]) is Removal for _, _, item in host.wires.sent) == (entry is leave)
