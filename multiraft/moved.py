"""Keeps imports and pickles of earlier releases working: they name former modules, and lack later fields."""

from __future__ import annotations

import sys
from functools import partial
from importlib import import_module
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import ModuleType
from typing import Any, TypeVar

T = TypeVar("T", bound="type[Any]")

MOVED = {
    "multiraft.cluster.config": "multiraft.cluster.model.config",
    "multiraft.cluster.overseer": "multiraft.cluster.control.overseer",
    "multiraft.cluster.partition": "multiraft.cluster.model.partition",
    "multiraft.cluster.settings": "multiraft.cluster.model.settings",
    "multiraft.cluster.site": "multiraft.cluster.model.site",
    "multiraft.cluster.status": "multiraft.cluster.planning.status",
    "multiraft.cluster.table": "multiraft.cluster.model.table",
    "multiraft.ranges.model.errors": "multiraft.database_errors",
    "multiraft.ranges.model.values": "multiraft.values",
    "multiraft.ranges.requests.scans": "multiraft.ranges.reads.scans",
    "multiraft.ranges.scans": "multiraft.ranges.reads.scans",
    "multiraft.ranges.values": "multiraft.values",
    "multiraft.served.client": "multiraft.cluster.client",
}
IN_ENGINE = (
    *("environment", "groups", "host", "liveness", "membership"),
    *("peers", "queues", "raft", "scheduler", "snapshots"),
)
"""Until 0.6 these were directly in `multiraft`. They have moved with all their modules."""


def present_name(former: str) -> str | None:
    """Where a module that has moved is now. None for any other."""
    package, _, rest = former.partition(".")
    if package == "multiraft" and rest.partition(".")[0] in IN_ENGINE:
        return f"multiraft.engine.{rest}"
    return MOVED.get(former)


def gained_fields(kind: T) -> T:
    """Decorates an attrs class: fields that a pickle lacks get their default, or the metadata "formerly"."""
    import attrs  # here, as `import multiraft` loads no library

    restore = kind.__setstate__

    def __setstate__(self: object, state: object) -> None:  # noqa: N807
        restore(self, state)
        for field in attrs.fields(kind):
            if not hasattr(self, field.name):
                value = field.metadata.get("formerly", field.default)
                if isinstance(value, attrs.Factory):  # type: ignore[arg-type]
                    value = value.factory(self) if value.takes_self else value.factory()
                if value is not attrs.NOTHING:
                    object.__setattr__(self, field.name, value)

    kind.__setstate__ = __setstate__
    return kind


def pickled_as_of(module: str, *kinds: type[Any]) -> None:
    """Have pickles of classes that have moved name a module in which earlier releases find them too."""
    for kind in kinds:
        home, first_line = kind.__module__, vars(kind).get("__firstlineno__")
        kind.__module__ = module  # which deletes `__firstlineno__`
        if present_name(module) == home:  # `get_type_hints` and `inspect` look for it there
            sys.modules.setdefault(module, sys.modules[home])
            kind.__firstlineno__ = first_line


class MovedModules:
    """An import finder and loader that gives the new module for the former name."""

    def find_spec(self, name: str, _path: object = None, _target: object = None) -> ModuleSpec | None:
        if (present := present_name(name)) is None or (found := find_spec(present)) is None:
            return None
        spec = ModuleSpec(name, self, origin=found.origin, loader_state=present)  # type: ignore[arg-type]
        spec.submodule_search_locations = found.submodule_search_locations
        return spec

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        """Returns a stand-in. Another thread can get it before `exec_module` replaces it, so it must work."""
        present, stand_in = import_module(spec.loader_state), ModuleType(spec.name)
        vars(stand_in)["__getattr__"] = partial(getattr, present)
        return stand_in

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = sys.modules[module.__spec__.loader_state]  # type: ignore[union-attr]


# First, because a package under its former name has the present one's `__path__`. The usual finder would load
# its modules from there a second time.
sys.meta_path.insert(0, MovedModules())
