"""`multiraft compact`."""

from __future__ import annotations

import click

from multiraft.cli.admin import Api, Seconds, asks_host
from multiraft.cli.output import print_json


@click.command("compact")
@click.option(
    "--timeout",
    "timeout_s",
    type=Seconds(0, 600, min_open=True),
    default=600.0,
    show_default=True,
    metavar="SECONDS",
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
    if as_json:
        print_json(done)
    else:
        before, after = done["bytes_before"] / 2**20, done["bytes_after"] / 2**20
        print(f"freed {max(before - after, 0):,.1f} MiB on {api.place}; its data takes {after:,.1f} MiB")
