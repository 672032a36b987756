"""Digests of canonical states, and the search for the keys that differ."""

from random import Random

import pytest

from multiraft import Member, Role
from multiraft.engine.groups import digests
from multiraft.engine.groups.digests import Digest, differing_keys, uncommon_blocks
from multiraft.engine.groups.meta import GroupMeta
from multiraft.engine.host.check.verdict import Answer, compare, suspects, trusted


def read(chunks, listed=()):
    digest = Digest(chunks, listed)
    list(digest.steps)
    return digest


def test_only_plain_chunks_may_be_cut_anywhere():
    assert read([b"ab", b"c"]).blocks == read([b"a", b"", b"bc"]).blocks
    states = [], [(b"a", b"bc")], [(b"ab", b"c")], [(b"a", b"b"), (b"a", b"c")], [(b"a", b"")]
    assert len({tuple(read(each).blocks) for each in states}) == len(states)


@pytest.mark.parametrize("limit", ["", "LISTING_BYTES", "BLOCKS_MAX"])
def test_the_first_differing_keys_are_found(monkeypatch, limit):
    monkeypatch.setattr(digests, "BLOCK_KEYS", 4)
    if limit:
        monkeypatch.setattr(digests, limit, 4000 if limit == "LISTING_BYTES" else 5)
    for random in map(Random, range(40)):
        keys = [b"%03d" % number for number in range(200)]
        states = [dict.fromkeys(keys, b"") for _ in range(3)]
        changed = sorted(random.sample(keys, random.choice([1, 5, 150])))
        for key in changed:
            random.choice(states)[key] = random.choice([None, b"x"])
        states = [[pair for pair in each.items() if pair[1] is not None] for each in states]
        listed = map(read, states, uncommon_blocks([read(each).blocks for each in states]))
        found = [*differing_keys([(each.listing, each.truncated) for each in listed])]
        assert found == changed[: max(1, len(found)) if limit == "LISTING_BYTES" else 10]


@pytest.mark.parametrize(
    ("states", "keep", "verdict", "good", "wrong"),
    [
        ("AAB", None, "mismatch", "01", "2"),
        ("AAB", "2", "mismatch", "2", "01"),
        ("ABC", None, "mismatch", "", "012"),
        ("AABB", None, "mismatch", "", "0123"),
        ("AAB--", None, "mismatch", "", "012"),
        ("AB---", None, "mismatch", "", "01"),
        ("AB-", "2", "mismatch", "", "01"),
        ("AABbba", None, "mismatch", "01", "234"),
        ("AAb", "2", "mismatch", "", "012"),
        ("AAV", None, "incomplete", "01", ""),
        ("Ab", None, "mismatch", "", "01"),
        ("Abb", None, "mismatch", "", "012"),
        ("Aab", None, "mismatch", "0", "2"),
        ("AABbb", None, "mismatch", "", "01234"),
        ("Abb", "0", "mismatch", "0", "12"),
    ],
)
def test_only_a_majority_of_all_voters_or_the_operator_decides(states, keep, verdict, good, wrong):
    """Lower case is a learner, - does not answer, and V has another version."""
    answers = {
        Member(n + 1, str(n), Role.LEARNER if state.islower() else Role.VOTER): (
            "down" if state == "-" else Answer(5, state == "V", [state.upper().encode()])
        )
        for n, state in enumerate(states)
    }
    result = compare(1, answers)
    kept = trusted(result.replicas, keep)
    names = ["".join(each.address for each in some) for some in (kept, suspects(result.replicas, kept))]
    assert [result.verdict, *names] == [verdict, good, wrong]


def test_a_difference_under_an_outdated_version_is_no_mismatch():
    answers = {Member(n + 1, str(n)): Answer(5, 1, [state]) for n, state in enumerate([b"A"] * 3 + [b"B"])}
    assert compare(1, answers, 1).verdict == "mismatch"
    assert compare(1, answers, 2).verdict == "incomplete"
    assert compare(1, answers | {Member(5, "4"): Answer(5, 2, [b"C"])}, 1).verdict == "incomplete"


def test_only_a_mismatch_needs_the_new_record_format():
    meta = GroupMeta(1, suspects=(Member(2, "b:1"),), replacing=True)
    recorded = b"\x8c\x07\x01\x00\xa0\xf4\x80\xa0\x60\x00\x00\x81\x83\x02cb:1evoter\xf5"
    assert GroupMeta.decode(recorded) == meta == GroupMeta.decode(meta.encode())
    assert GroupMeta(1).encode()[1] == 1
