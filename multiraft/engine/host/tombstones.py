"""Which members have left a host for good: their ids never come back to it.

A member that forgot its log and its vote could vote a second time in a term, or for a log that lacks what it
once acknowledged, and so undo what was committed. Deleting a group here forgets both. So the member's id is
noted first, on disk, and no group is made with it again.

The file has a line for each of them behind a first one with its format, and grows by a line at a time. Each
line is an array: group, member, and whether a list may name them again (1; also where that is left out); or,
for a group that was taken into another, itself and what `Merged` has. A last line that is not whole was never
synced: a power cut came before anybody counted on it.

Its length has a bound. Copies that come and go by joining are not noted, as each has an id of its own. What
lists name is as long as these. And of groups that were split off, or taken into others, the oldest are
forgotten at a start once they are many and no log here can bring them back: see `tidy`.
"""

from __future__ import annotations

import json
import threading
from collections.abc import Callable, Set
from contextlib import closing
from typing import Final

import attrs

from multiraft.engine.environment import Merged
from multiraft.engine.host.replace import damaged, not_written, read_file, replace_file, values_in
from multiraft.interfaces import Files
from multiraft.types import GroupId, MemberId

NAME = "departed.json"
FORMAT: Final = 3
"""In the first one the file was one object, and was written anew for each member. Nothing in the second one
said what may be forgotten."""

PASSING_MAX: Final = 10_000
"""Groups that no list names, and that are remembered after a start. Up to that they may be twice as many."""


class Tombstones:
    """The file `departed.json` of a data folder: member ids by group. Its methods block.

    Attributes:
        merged: Groups that were taken into others.
    """

    def __init__(self, files: Files, data_dir: str) -> None:
        """Raises: StorageFailed when the file is damaged, or of a later version."""
        self._files = files
        self._data_dir = data_dir
        self._path = f"{data_dir}/{NAME}"
        self._ids: dict[GroupId, set[MemberId]] = {}
        self._passing: dict[GroupId, MemberId] = {}
        """Those that no list names, the oldest first."""
        self.merged: dict[GroupId, Merged] = {}
        self._writing = threading.Lock()
        self._end: int | None = None
        """Where the next line goes. None: the file is to be written anew. That holds after each start: a line
        whose sync has failed can still be read until a power cut, and later lines would follow a hole."""
        data = read_file(files, self._path)
        if data is not None:
            try:
                self._read(data)
            except (ValueError, KeyError, TypeError, AttributeError) as error:
                raise damaged(self._path, error) from None

    def _read(self, data: bytes) -> None:
        first, *lines = data.split(b"\n")
        values = values_in(self._path, first, FORMAT)
        if not lines:
            for group, ids in values["members"].items():
                self._ids[int(group)] = {int(each) for each in ids}
            for group, row in values.get("merged", {}).items():
                into, generation, version, member = map(int, row)
                self.merged[int(group)] = Merged(into, generation, version, member)
            return
        rest = lines.pop()
        for place, line in enumerate(lines, 1):
            try:
                self._keep([int(each) for each in json.loads(line)])
            except (ValueError, TypeError):
                if place < len(lines) or rest:
                    raise
                return

    def _keep(self, row: list[int]) -> None:
        if len(row) <= 3:
            group, member, *listed = row
        else:
            group, into, generation, version, member, *listed = row
            self.merged[group] = Merged(into, generation, version, member, listed != [0])
        self._ids.setdefault(group, set()).add(member)
        if listed == [0]:
            self._passing[group] = member

    def __contains__(self, member: tuple[GroupId, MemberId]) -> bool:
        group, member_id = member
        return member_id in self._ids.get(group, ())

    def groups(self) -> Set[GroupId]:
        """Groups that a member here has left."""
        return self._ids.keys()

    def tidy(self, needed: Callable[[], Set[GroupId]]) -> None:
        """Forget the oldest groups that no list names, if they are many. Called at a start.

        `needed`: groups that the logs here may still bring back.
        """
        if len(self._passing) > 2 * PASSING_MAX:
            kept = needed()
            old = [*self._passing.items()][:-PASSING_MAX]
            for group, member in old:
                if group not in kept:
                    del self._passing[group]
                    self.merged.pop(group, None)
                    self._ids[group].discard(member)
                    if not self._ids[group]:
                        del self._ids[group]
            self._end = None

    def add(self, group: GroupId, member_id: MemberId, listed: bool = True) -> None:
        """Note that a member left; on disk when this returns. Any thread may call it.

        `listed`: a list of members may name it again.
        """
        self._note([group, member_id, int(listed)])

    def merge(self, group: GroupId, merged: Merged) -> None:
        """As `add`, for a group that was taken into another."""
        self._note(_row(group, merged))

    def _note(self, row: list[int]) -> None:
        with self._writing:  # several groups may be removed at once
            if self._end is None:
                self._write_anew(row)
            else:
                end, self._end = self._end, None  # if this fails, nobody knows what the file has there
                line = _line(row)
                try:
                    with closing(self._files.open(self._path)) as file:
                        file.write(end, line)
                        file.sync()
                except OSError as error:
                    raise not_written(self._path, error) from error
                self._end = end + len(line)
            self._keep(row)

    def _write_anew(self, row: list[int]) -> None:
        apart = {*self._passing.items(), *((group, each.member) for group, each in self.merged.items())}
        rows = [
            [group, each, 1]
            for group, ids in sorted(self._ids.items())
            for each in sorted(ids)
            if (group, each) not in apart
        ]
        rows += [_row(group, each) for group, each in self.merged.items() if each.listed]
        rows += [
            _row(group, self.merged[group]) if group in self.merged else [group, member, 0]
            for group, member in self._passing.items()
        ]
        head = json.dumps({"format": FORMAT}).encode() + b"\n"
        data = head + b"".join(map(_line, [*rows, row]))
        replace_file(self._files, self._data_dir, NAME, data)
        self._end = len(data)


def _row(group: GroupId, merged: Merged) -> list[int]:
    return [group, *map(int, attrs.astuple(merged))]


def _line(row: list[int]) -> bytes:
    return json.dumps(row).encode() + b"\n"
