"""`connect`: writes that apply once, transactions and feeds, on the links of `multiraft.remote`."""

from multiraft.ranges.remote.client.client import connect as connect  # its module in earlier releases
