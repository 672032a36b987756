"""`connect`: the choice of a host, connections, retries and remote transactions."""

from multiraft.ranges.remote.client.client import connect as connect  # its module in earlier releases
