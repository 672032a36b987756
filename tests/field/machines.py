"""A state machine whose replicas can be made to differ."""

import json
import os
from collections import Counter
from pathlib import Path

from multiraft import StateMachine

STRAY = b"stray:"


class Counts(StateMachine):
    """Counts the proposals of each key. `stray:FOLDER` adds the number in the file `FOLDER/<pid>`, if any."""

    def __init__(self, _group):
        self.counts = Counter()

    def apply(self, entries):
        for entry in entries:
            self.counts[entry.key.decode()] += 1
            if entry.data.startswith(STRAY):
                file = Path(entry.data.removeprefix(STRAY).decode(), str(os.getpid()))
                if file.exists():
                    self.counts[entry.key.decode()] += int(file.read_text())
                    file.unlink()
        return [None] * len(entries)

    def query(self, key):
        return self.counts[key]

    def canonical_state(self):
        return [(key.encode(), b"%d" % count) for key, count in sorted(self.counts.items())]

    def snapshot(self):
        return [json.dumps(self.counts).encode()]

    def restore(self, chunks):
        self.counts = Counter(json.loads(b"".join(chunks)))

    def check_split(self, _request):
        pass

    def split(self, entry, right):
        moved = {key: self.counts.pop(key) for key in [*self.counts] if key.encode() >= entry.data}
        if right is not None:
            right.counts.update(moved)

    def check_merge(self, _right):
        pass

    def merge(self, _entry, right):
        self.counts.update(right.counts)
