"""Keeps the former modules of public classes importable, because pickles name them."""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType

MOVED = {
    "multiraft.cluster.config": "multiraft.cluster.model.config",
    "multiraft.cluster.partition": "multiraft.cluster.model.partition",
    "multiraft.cluster.site": "multiraft.cluster.model.site",
    "multiraft.ranges.requests.scans": "multiraft.ranges.reads.scans",
}


class MovedModules:
    """An import finder and loader that gives the new module for the former name."""

    def find_spec(self, name: str, _path: object = None, _target: object = None) -> ModuleSpec | None:
        return ModuleSpec(name, self) if name in MOVED else None  # type: ignore[arg-type]

    def create_module(self, _spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = import_module(MOVED[module.__name__])


sys.meta_path.append(MovedModules())
