"""Hosts that join by naming any other, and find every key from everywhere.

`table` and `moves` decide, and do no I/O; `router` and `reconciler` act. Public names are imported when one
of them is asked for, as in `multiraft`: the command line knows a module here, and none of the engine.
"""

from typing import TYPE_CHECKING, Any

__all__ = ["Cluster", "ClusterConfig", "open_cluster"]

if TYPE_CHECKING:
    from multiraft.cluster.cluster import Cluster as Cluster
    from multiraft.cluster.config import ClusterConfig as ClusterConfig
    from multiraft.cluster.open import open_cluster as open_cluster
else:

    def __getattr__(name: str) -> Any:
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        from importlib import import_module

        return getattr(import_module("multiraft.cluster.open"), name)
