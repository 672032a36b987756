"""The part of `multiraft.sync` that runs a host in this process. A client does not load it."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Set
from functools import partial
from typing import cast

from multiraft import cluster, public, ranges
from multiraft.bridge import host_members
from multiraft.bridge.proxy import Attribute, Awaited, Proxy
from multiraft.sync import BlockingProxy, Database, _bridged


class Group(BlockingProxy, host_members.GroupMembers):
    """A `multiraft.Group`."""

    split = Awaited(public.Group.split, cast("type[Group]", Proxy))


class Host(BlockingProxy, host_members.HostMembers):
    """A `multiraft.Host`. `groups` and `leading` are copies."""

    groups = Attribute[Mapping[int, Group]]()
    leading = Attribute[Set[Group]]()
    join_group = Awaited(public.Host.join_group, Group)
    wait_group = Awaited(public.Host.wait_group, Group)
    force_new_group = Awaited(public.Host.force_new_group, Group)
    # mypy objects that their `**limits` could contain "self", but infers the right signatures.
    start_group = Awaited(public.Host.start_group, Group)  # type: ignore[arg-type]
    create_group = Awaited(public.Host.create_group, Group)  # type: ignore[arg-type]
    restore_group = Awaited(public.Host.restore_group, Group)  # type: ignore[arg-type]
    create_groups = Awaited(public.Host.create_groups, cast("Callable[[], dict[int, Group]]", dict))  # type: ignore[arg-type]

    def group(self, group_id: int) -> Group:
        """Return a group of this host. Raises: GroupNotFound."""
        return Group(self._portal, self._portal.evaluate(partial(self._target.group, group_id)))


class Cluster(BlockingProxy, host_members.ClusterMembers):
    """A `multiraft.cluster.Cluster`."""

    host = Attribute[Host](constant=True)


BlockingProxy._classes |= {public.Group: Group, public.Host: Host, cluster.Cluster: Cluster}

open_database = _bridged(ranges.open_database, Database)
open_host = _bridged(public.open_host, Host)
open_cluster = _bridged(cluster.open_cluster, Cluster)
