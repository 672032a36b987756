"""Exit statuses: 0 done, 1 the job failed, 2 wrong usage, 128 + n ended by signal n.

`multiraft status` has two more: 3 where groups answer but lack members, 4 where some answer nothing.
`multiraft backup` has 3 where the folder lacks groups that only other hosts have.
`multiraft check` has 1 where replicas differed, and 3 where some were not checked.
A process of `multiraft serve --hosts` tells its parent by 3 that it was removed from its cluster.
"""

from __future__ import annotations

import signal
from typing import Any, Final

import click

DONE: Final = 0
FAILED: Final = 1
WRONG_USAGE: Final = 2
DEGRADED: Final = 3
INCOMPLETE: Final = 3
REMOVED: Final = 3
FAILING: Final = 4


class Interrupted(Exception):
    """A signal ended the command after it had cleaned up."""

    def __init__(self, number: int) -> None:
        super().__init__(f"ended by {signal.Signals(number).name}")
        self.signal = number


class CommandGroup(click.Group):
    """Without a subcommand, it prints its help on standard error and returns WRONG_USAGE."""

    def __init__(self, **options: Any) -> None:
        super().__init__(invoke_without_command=True, **options)

    def invoke(self, ctx: click.Context) -> Any:
        status = super().invoke(ctx)
        if ctx.invoked_subcommand is not None:
            return status
        click.echo(ctx.get_help(), err=True)
        return WRONG_USAGE
