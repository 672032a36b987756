"""How a host becomes part of a cluster: create, restore or join it, and check that it is the right one.

`node` has the order of the steps. `peers`, `directory` and `state` serve clusters that start from a list of
peers, without a directory group. `legacy` upgrades groups that were created without a key range.
"""
