"""`multiraft compact`."""

from __future__ import annotations

import click

from multiraft.cli.admin import Api, asks_host, seconds_option
from multiraft.cli.output import print_result


@click.command("compact")
@seconds_option(
    default=600.0,
    help="How long to wait. The compaction continues afterwards; repeat the command to wait for it again.",
)
@asks_host
def command(timeout_s: float, api: Api, as_json: bool) -> None:
    """Return the disk space of deleted and overwritten data on one host.

    It rewrites all of the host's RocksDB files, a few at a time, while the host keeps serving. Hosts also
    reclaim space automatically; `multiraft status` shows how much is waiting.

    \b
      multiraft compact --host 10.0.0.1:8001
    """
    done = api.post("compact", {}, timeout_s)
    before, after = done["bytes_before"] / 2**20, done["bytes_after"] / 2**20
    text = f"freed {max(before - after, 0):,.1f} MiB on {api.place}; its data takes {after:,.1f} MiB"
    print_result(as_json, done, text)
