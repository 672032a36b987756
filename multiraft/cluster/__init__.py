"""Hosts that join by naming any other, and find every key from everywhere.

`model` and `planning` decide, and do no I/O; `routing` and `control` act. Public names are imported when one
of them is asked for, as in `multiraft`: the command line knows a module here, and none of the engine.
"""

from typing import TYPE_CHECKING

from multiraft.lazy import lazy_names

if TYPE_CHECKING:
    from multiraft.cluster.bootstrap.dismissal import Dismissed as Dismissed
    from multiraft.cluster.bootstrap.node import Node as Node
    from multiraft.cluster.bootstrap.peers import PeersConfig as PeersConfig
    from multiraft.cluster.bootstrap.state import BootstrapState as BootstrapState
    from multiraft.cluster.client import ClusterClient as ClusterClient
    from multiraft.cluster.client import connect_cluster as connect_cluster
    from multiraft.cluster.cluster import Cluster as Cluster
    from multiraft.cluster.model.config import ClusterConfig as ClusterConfig
    from multiraft.cluster.model.partition import FIRST_GROUP as FIRST_GROUP
    from multiraft.cluster.model.partition import GROUPS_MAX as GROUPS_MAX
    from multiraft.cluster.model.partition import Ranges as Ranges
    from multiraft.cluster.model.site import Site as Site
    from multiraft.cluster.open import open_cluster as open_cluster
    from multiraft.cluster.open import open_node as open_node
    from multiraft.errors import NoSuchRange as NoSuchRange
else:
    __getattr__, __dir__, __all__ = lazy_names(
        __name__,
        {
            "multiraft.errors": "NoSuchRange",
            ".bootstrap.dismissal": "Dismissed",
            ".bootstrap.state": "BootstrapState",
            ".client": "ClusterClient connect_cluster",
            ".model.config": "ClusterConfig",
            ".model.partition": "FIRST_GROUP GROUPS_MAX Ranges",
            ".model.site": "Site",
            ".open": "Cluster Node PeersConfig open_cluster open_node",
        },
    )
