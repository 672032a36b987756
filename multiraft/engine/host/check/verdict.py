"""What the digests of a group's replicas mean. No I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from hashlib import sha256

import attrs

from multiraft.status import CheckResult, ReplicaCheck
from multiraft.types import GroupId, Index, Member, Role


@attrs.frozen
class Answer:
    """One replica's state at a marker."""

    index: Index
    version: int
    blocks: Sequence[bytes]


def compare(group: GroupId, answers: Mapping[Member, Answer | str], own_version: int = 0) -> CheckResult:
    """Compare the answers with the most common index and version. A text says why a replica gave none.

    A difference under an outdated version proves nothing: the newer one may exist to correct that encoding.
    """
    bases = Counter((each.index, each.version) for each in answers.values() if isinstance(each, Answer))
    index, version = max(bases, key=lambda each: (bases[each], each), default=(0, 0))
    replicas = []
    for member, answer in answers.items():
        if isinstance(answer, str):
            replicas.append(ReplicaCheck(member, reason=answer))
        elif (answer.index, answer.version) == (index, version):
            replicas.append(ReplicaCheck(member, sha256(b"".join(answer.blocks)).hexdigest()))
        else:
            reason = f"it has canonical_version {answer.version}, others have {version}"
            replicas.append(ReplicaCheck(member, reason=reason))
    digests = {each.digest for each in replicas}
    if len(digests - {None}) > 1:
        if version < (newest := max(own_version, *(each for _, each in bases))):
            reason = f"replicas differ under canonical_version {version}; check again when all have {newest}"
            return CheckResult(group, "incomplete", index, tuple(replicas), reason=reason)
        return CheckResult(group, "mismatch", index, tuple(replicas))
    return CheckResult(group, "incomplete" if None in digests else "consistent", index, tuple(replicas))


def trusted(replicas: Sequence[ReplicaCheck], keep: str | None) -> list[Member]:
    """The voters whose state survives: those that agree with `keep`, or else a majority of all voters.

    The states of learners are evidence too. The majority must not be outnumbered with them, and a single
    voter does not win a tie.
    """
    voters = [each for each in replicas if each.member.role is Role.VOTER]
    digests = Counter(each.digest for each in replicas if each.digest is not None)
    for candidate in replicas:
        same = [each.member for each in voters if each.digest == candidate.digest]
        if candidate.digest is None:
            continue
        lead = 2 * digests[candidate.digest] - digests.total()
        has_majority = 2 * len(same) > len(voters) and (lead > 0 or (lead == 0 and len(same) > 1))
        if has_majority if keep is None else candidate.member.address == keep:
            return same
    return []


def sides(replicas: Sequence[ReplicaCheck]) -> set[frozenset[Member]]:
    """The compared replicas, grouped by their state."""
    digests = {each.digest for each in replicas} - {None}
    return {frozenset(each.member for each in replicas if each.digest == digest) for digest in digests}


def suspects(replicas: Sequence[ReplicaCheck], good: Sequence[Member]) -> list[Member]:
    """The compared replicas that differ from the trusted ones. All of them, if none is trusted."""
    accepted = {None, *(each.digest for each in replicas if each.member in good)}
    return [each.member for each in replicas if each.digest not in accepted]
