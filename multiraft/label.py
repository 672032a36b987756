"""Whose data a directory, a cluster or a backup holds. What a label leaves out matches everything."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping, Sequence
from io import BytesIO
from pathlib import Path
from typing import Any, Final

import attrs
from attrs.validators import deep_iterable, in_, instance_of, optional

from multiraft.errors import ConfigError
from multiraft.runtime import system
from multiraft.runtime.text_files import read_text

FILE: Final = "multiraft-label.json"
FORMAT: Final = 1
NAMES_MAX: Final = 32
MACHINES, STORE, DATABASE = "machines", "store", "database"
_LAYERS: Final = {
    MACHINES: "an application's state machines: give --machines, or use open_cluster",
    STORE: "the key-value store: use `multiraft serve` without --machines",
    DATABASE: "a database: use open_database",
}
_IDS: Final[Any] = deep_iterable(instance_of(int), instance_of(tuple))
_NAMES: Final[Any] = deep_iterable(instance_of(str), instance_of(tuple))
_LATER: Final[dict[str, object]] = {"library": "", "restored": None, "settings": {}}
"""Fields that 0.7 neither writes nor reads. The format's number stays, so that a host can go back."""


@attrs.frozen
class Label:
    layer: str = attrs.field(default="", validator=in_(("", *_LAYERS)))
    application: tuple[str, ...] = attrs.field(default=(), validator=_NAMES)
    """Its names, latest first. One with a colon is a factory's; the others were chosen by the user."""
    ranges: str = attrs.field(default="auto", validator=in_(("auto", "explicit")))
    created: tuple[int, ...] | None = attrs.field(default=None, validator=optional(_IDS))
    """The groups of `create_range`. Only in a backup, and in a data directory until its restore has ended."""
    sparse: bool = attrs.field(default=False, validator=instance_of(bool))
    """The keys that a backup lacks are known to have had no range."""
    library: str = attrs.field(default="", validator=instance_of(str))
    """The machines' `library_version`, once it is known."""
    restored: tuple[str, ...] | None = attrs.field(default=None, validator=optional(_NAMES))
    """The id and the path of the backup that the cluster has come from. Empty: none. None: it is unknown."""
    settings: Mapping[str, Any] = attrs.field(factory=dict, validator=instance_of(dict), hash=False)
    """The cluster settings that a backup has saved, and that its restore starts with."""

    @property
    def chosen(self) -> list[str]:
        return [each for each in self.application if ":" not in each]

    @property
    def factories(self) -> list[str]:
        return [each for each in self.application if ":" in each]

    def other_layer(self, found: Label, *, is_backup: bool = False) -> str | None:
        """Whose `found` is, unless this layer's. The store and a database read each other's backups."""
        layers = {self.layer, found.layer}
        if len(layers - {""}) < 2 or (is_backup and MACHINES not in layers):
            return None
        if is_backup and found.layer != MACHINES:
            return "a store or database: restore it without --machines, or with open_database"
        return _LAYERS[found.layer]

    def other_application(self, found: Label) -> str | None:
        """Whose `found` is, unless this application's. Factories count only without chosen names on both."""
        own, other = self.chosen, found.chosen
        if not (own and other):
            own, other = self.factories, found.factories
        if not (own and other) or {*own} & {*other}:
            return None
        return (
            f"the application {other[0]!r}, not {own[0]!r}. If it was only renamed, add {other[0]!r} to "
            "`application` (--application)"
        )

    def with_names_of(self, found: Label) -> Label:
        """Former names are kept, for rollbacks and for hosts that are not renamed yet."""
        both = Label(application=tuple(dict.fromkeys((*self.application, *found.application))))
        return attrs.evolve(self, application=(*both.chosen[:NAMES_MAX], *both.factories[:NAMES_MAX]))

    def extended(self, earlier: Label) -> Label:
        """For a backup. A range that was saved earlier may have been dropped since."""
        created = tuple(sorted({*(self.created or ()), *(earlier.created or ())}))
        return attrs.evolve(self.with_names_of(earlier), created=created)

    def encode(self) -> str:
        return json.dumps({"format": FORMAT, **attrs.asdict(self)})

    @classmethod
    def decode(cls, text: str, source: object) -> Label:
        """Raises: ConfigError, naming `source`."""
        try:
            fields = json.loads(text)
            if fields["format"] <= FORMAT:
                values = [(_LATER | fields)[name] for name in attrs.fields_dict(cls)]
                return cls(*(tuple(each) if type(each) is list else each for each in values))  # type: ignore[arg-type]  # validated
        except (ValueError, KeyError, TypeError, RecursionError) as error:
            raise ConfigError("label", f"{source} is damaged: {error!r:.100}") from None
        raise ConfigError("label", f"{source} was written by a later version")


def application_names(value: str | Sequence[str] | None) -> tuple[str, ...]:
    names = () if value is None else tuple(value) if isinstance(value, list | tuple) else (value,)
    valid = tuple(each for each in names if isinstance(each, str) and 0 < len(each) <= 1024)
    if valid != names:
        raise ConfigError(
            "application", f"{value!r:.80} is not a name of 1 to 1024 characters, or a list of them"
        )
    return valid


def read_label(folder: str | Path) -> Label | None:
    """Blocks. Raises: ConfigError."""
    path = Path(folder, FILE)
    return Label.decode(read_text(path, "label"), path) if os.path.exists(path) else None


def write_label(folder: str | Path, label: Label) -> None:
    """Atomic and durable. Blocks. Raises: OSError."""
    system.write_file(Path(folder, FILE), BytesIO(label.encode().encode()))
