"""The range map stays ordered and answers for the right key, whatever its source says."""

from itertools import combinations, pairwise
from random import Random
from types import SimpleNamespace

from multiraft.cluster.routing.range_map import UNKNOWN, Range, RangeMap
from multiraft.types import KeyRange

KEYS = [b"", b"a", b"a\0", b"b", b"c", b"d"]
SPANS = [*combinations([*KEYS, None], 2)]


def keys_in(start, end):
    return [key for key in KEYS if key in KeyRange(start, end)]


def test_a_source_that_names_any_range_cannot_corrupt_the_map():
    random = Random(0)

    def any_range(_key=None):
        return Range(random.randint(1, 3), *random.choice(SPANS))

    for _ in range(100):
        ranges, known = RangeMap(SimpleNamespace(look_up=any_range)), {}
        for _ in range(20):
            key, epoch, span = random.choice(KEYS), ranges.epoch, random.choice(SPANS)
            found = ranges.find(key)
            assert key in keys_in(found.start, found.end)
            assert found == known.get(key, found)
            if found.group == UNKNOWN:
                assert ranges.epoch > epoch
            else:
                known[key] = found

            pieces = [(start, end) for _, start, end in ranges.cut(*span)]
            assert (pieces[0][0], pieces[-1][1]) == span
            assert all(keys_in(*each) for each in pieces)
            assert all(left[1] == right[0] for left, right in pairwise(pieces))

            confirmed, epoch = any_range(), ranges.epoch
            ranges.update(confirmed)
            taken = dict.fromkeys(keys_in(confirmed.start, confirmed.end), confirmed)
            kept = {key: each for key, each in known.items() if not taken.keys() & keys_in(*each[1:])}
            assert ranges.epoch > epoch or known.items() <= (kept | taken).items()
            known = kept | taken
