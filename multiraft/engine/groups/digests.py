"""Hashes a canonical state in bounded steps, and finds the keys in which states differ. No I/O.

Keys are hashed in blocks. A block starts at a key whose CRC is a multiple of `BLOCK_KEYS`, so an extra or
missing key changes only its own block. Replicas then list the keys of the blocks that they do not all have.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from hashlib import sha256
from typing import Final
from zlib import crc32

from multiraft.engine.groups.contract import PromiseBroken
from multiraft.types import Chunk

BLOCK_KEYS: Final = 256
BLOCKS_MAX: Final = 1 << 15
"""The last block takes all further keys."""
STEP_BYTES: Final = 64 << 10
CHUNK_COST: Final = 128
"""Added to the size of each chunk, so that steps of small chunks take no longer."""
LISTING_BYTES: Final = 2 << 20
KEYS_REPORTED: Final = 10

Key = bytes | str
Listing = Sequence[tuple[Key, bytes]]


def _order(key: Key) -> tuple[bool, Key]:
    return isinstance(key, bytes), key


class Digest:
    """One pass over a state. The results are complete once `steps` is exhausted.

    Attributes:
        steps: Does bounded work for each item. Raises: PromiseBroken, and whatever the state does.
        blocks: The SHA-256 of each block.
        listing: The keys of the `listed` blocks, each with the SHA-256 of its data.
        truncated: The listing is full, so it says nothing about later keys.
    """

    def __init__(self, chunks: Iterable[Chunk], listed: Iterable[int] = ()) -> None:
        self.blocks: list[bytes] = []
        self.listing: list[tuple[Key, bytes]] = []
        self.truncated = False
        self.steps = self._read(chunks, frozenset(listed))

    def _read(self, chunks: Iterable[Chunk], listed: frozenset[int]) -> Iterator[bytes]:
        block, own, work, room = sha256(), sha256(), 0, LISTING_BYTES
        last: Key | None = None
        lists = False
        for chunk in chunks:
            key, data = chunk if isinstance(chunk, tuple) and len(chunk) == 2 else (None, chunk)
            if not isinstance(data, bytes):
                raise PromiseBroken(f"a chunk must be bytes or a (key, bytes) pair, not {chunk!r:.60}")
            if key is not None:
                if key != last:
                    name, last = _encode(key, last), key
                    if not crc32(name) % BLOCK_KEYS and len(self.blocks) < BLOCKS_MAX:
                        self.blocks.append(block.digest())
                        block = sha256()
                    block.update(name)
                    if lists := len(self.blocks) in listed:
                        if room < 0:
                            self.truncated = True
                            return
                        own, room = sha256(), room - len(name) - CHUNK_COST
                        self.listing.append((key, b""))
                data = b"d%d:%b" % (len(data), data)
                if lists:
                    own.update(data)
                    self.listing[-1] = key, own.digest()
            block.update(data)
            work += len(data) + CHUNK_COST
            if work >= STEP_BYTES:
                work = 0
                yield b""
        self.blocks.append(block.digest())


def _encode(key: Key, last: Key | None) -> bytes:
    if not isinstance(key, (bytes, str)):
        raise PromiseBroken(f"a chunk's key must be bytes or str, not {key!r:.60}")
    if last is not None and _order(key) < _order(last):
        raise PromiseBroken(f"keys must be sorted, but {key!r:.60} follows {last!r:.60}")
    name = key if isinstance(key, bytes) else key.encode(errors="surrogatepass")
    return b"k%d:%b" % (len(name), name)


def uncommon_blocks(states: Sequence[Sequence[bytes]]) -> list[list[int]]:
    """For each state, the numbers of the blocks that some other state lacks."""
    common = set(states[0]).intersection(*states[1:])
    return [[number for number, block in enumerate(blocks) if block not in common] for blocks in states]


def differing_keys(listings: Sequence[tuple[Listing, bool]]) -> tuple[Key, ...]:
    """The first keys on which the listings disagree. Each comes with whether it was truncated."""
    sets = [{(key, digest) for key, digest in listing} for listing, _ in listings]
    ends = [_order(listing[-1][0]) for listing, truncated in listings if truncated]
    keys = {key for key, _ in sets[0].union(*sets) - sets[0].intersection(*sets)}
    first = sorted(keys, key=_order)[:KEYS_REPORTED]
    return tuple(key for key in first if all(_order(key) <= end for end in ends))
