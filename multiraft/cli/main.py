"""The entry point: finds the command, and turns every expected failure into one clear line.

exits.py has the exit statuses.
"""

from __future__ import annotations

import gc
import importlib
import io
import os
import sys
from collections.abc import Sequence
from difflib import get_close_matches
from typing import TYPE_CHECKING, NoReturn

import click

from multiraft.cli.exits import DONE, FAILED, WRONG_USAGE, Interrupted
from multiraft.errors import ConfigError, MultiraftError
from multiraft.logs import tell

if TYPE_CHECKING:
    from click.shell_completion import CompletionItem

STDERR = 2

COMMANDS = {
    "demo": ("multiraft.cli.demo:command", "Watch a cluster run itself, and check every write."),
    "serve": ("multiraft.cli.serve:command", "Run a host of the sharded key-value store."),
    "config": ("multiraft.cli.config:command", "Make, check and show the file of a host."),
    "bench": ("multiraft.cli.bench:command", "Measure throughput, latency, CPU and memory."),
    "status": ("multiraft.cli.status:status", "Show how a host is doing."),
    "top": ("multiraft.cli.top:command", "Show a host, its neighbours and its busiest groups, live."),
    "groups": ("multiraft.cli.status:groups", "List the groups of a host."),
    "group": ("multiraft.cli.status:group", "Show one group as a host sees it."),
    "host": ("multiraft.cli.host:command", "List hosts, and drain, replace or remove one in all groups."),
    "cluster": ("multiraft.cli.cluster_commands:command", "Look at a cluster, drain hosts, change settings."),
    "events": ("multiraft.cli.events:command", "Show what happens on a host, as it happens."),
    "members": ("multiraft.cli.members:command", "Show and change the members of a group."),
    "create": ("multiraft.cli.manage:create", "Make a group on a host."),
    "join": ("multiraft.cli.manage:join", "Make a host a member of a group that others carry."),
    "leave": ("multiraft.cli.manage:leave", "Remove a host's own member from a group."),
    "split": ("multiraft.cli.manage:split", "Divide a group in two."),
    "merge": ("multiraft.cli.manage:merge", "Make two groups one."),
    "remove": ("multiraft.cli.manage:remove", "Delete what a host has of a group."),
    "transfer": ("multiraft.cli.manage:transfer", "Hand the leadership of a group to a member."),
    "step-down": ("multiraft.cli.manage:step_down", "Have a host give up the leadership of a group."),
    "snapshot": ("multiraft.cli.manage:snapshot", "Take a snapshot of a group."),
    "backup": ("multiraft.cli.backup:backup", "Copy the state of all groups of a host into a folder."),
    "restore": ("multiraft.cli.backup:restore", "Make the groups of a backup on a host that lacks them."),
    "recover": ("multiraft.cli.recover:command", "Bring back a group that has lost its members."),
    "completion": ("multiraft.cli.completion:command", "Let bash, zsh or fish complete commands."),
    "wal": ("multiraft.cli.wal:command", "Look into the log of a host that is not running."),
}
"""Name, where the command is, help. Its module is imported only when it runs."""


class LazyGroup(click.Group):
    """A group whose commands are imported when they are called, so that `--help` is quick."""

    def list_commands(self, ctx: click.Context) -> list[str]:  # noqa: ARG002 - click's signature
        return list(COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:  # noqa: ARG002
        if cmd_name not in COMMANDS:
            return None
        module, _, name = COMMANDS[cmd_name][0].partition(":")
        command = getattr(importlib.import_module(module), name)
        assert isinstance(command, click.Command)
        return command

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """As click does it, which knows no names to suggest."""
        name = args[0]
        if name not in COMMANDS and not ctx.resilient_parsing and (near := get_close_matches(name, COMMANDS)):
            ctx.fail(f"No such command {name!r}. Did you mean {near[0]!r}?")
        return super().resolve_command(ctx, args)

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[CompletionItem]:
        """Names from the table: a shell that completes one must not wait for all to be imported."""
        if incomplete.startswith("-"):
            return super().shell_complete(ctx, incomplete)
        from click.shell_completion import CompletionItem

        found = ((name, text) for name, (_, text) in COMMANDS.items() if name.startswith(incomplete))
        return [CompletionItem(name, help=text) for name, text in found]

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:  # noqa: ARG002
        with formatter.section("Commands"):
            formatter.write_dl([(name, text) for name, (_, text) in COMMANDS.items()])


def _version(ctx: click.Context, _: click.Parameter, wanted: bool) -> None:
    if wanted:
        from multiraft import __version__  # it is looked up among all that is installed

        print("multiraft", __version__)
        ctx.exit()


@click.group(
    cls=LazyGroup, invoke_without_command=True, context_settings={"help_option_names": ["-h", "--help"]}
)
@click.option(
    "--version", is_flag=True, is_eager=True, expose_value=False, callback=_version, help="Print the version."
)
@click.pass_context
def multiraft(ctx: click.Context) -> int:
    """Thousands of Raft groups in one process."""
    if ctx.invoked_subcommand is not None:
        return DONE
    print(ctx.get_help(), file=sys.stderr)
    return WRONG_USAGE


def run(arguments: Sequence[str] | None = None) -> int:
    """Run one command line and return its exit status; failures are told on standard error."""
    if "_MULTIRAFT_COMPLETE" in os.environ:
        multiraft.main(prog_name="multiraft")  # a shell asks: it answers, and ends
    try:
        status = multiraft.main(args=arguments, prog_name="multiraft", standalone_mode=False)
        sys.stdout.flush()
    except click.UsageError as error:
        hint = "" if error.ctx is None else f" (see '{error.ctx.command_path} --help')"
        # click's name of the type: what it wants is a number out of a range.
        message = error.format_message().replace("a valid integer range", "a whole number")
        return _tell(message + hint, WRONG_USAGE)
    except click.ClickException as error:
        return _tell(error.format_message(), FAILED)
    except Interrupted as interrupted:
        return 128 + interrupted.signal
    except (click.Abort, KeyboardInterrupt):
        return 130
    except ConfigError as error:
        return _tell(str(error), WRONG_USAGE)
    except BrokenPipeError:
        # The reader of our output has gone (`multiraft groups | head`). The flush at exit must not try again.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return FAILED
    except MultiraftError as error:
        return _tell(str(error), FAILED)
    except OSError as error:
        what = error.strerror or str(error) or type(error).__name__
        return _tell(what if error.filename is None else f"{error.filename}: {what}", FAILED)
    except MemoryError:
        return _tell("out of memory", FAILED)
    return status if isinstance(status, int) else DONE


def _tell(message: str, status: int) -> int:
    tell(f"multiraft: error: {' '.join(message.split())}")
    return status


def main() -> NoReturn:
    """The `multiraft` command."""
    _open_standard_files()
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="backslashreplace")  # the locale may lack a character
    status = run()
    # Python looks for garbage once more when it ends: in all that was imported, for an eighth of a second.
    gc.freeze()
    sys.exit(status)


def _open_standard_files() -> None:
    """Open what a service manager has left closed of stdin, stdout and stderr.

    Else connections and data files get their numbers, and whatever a library prints is written there.
    """
    while (number := os.open(os.devnull, os.O_RDWR)) <= STDERR:
        pass
    os.close(number)
    # Python has found them closed, and has none.
    sys.stdout = sys.stdout or open(os.devnull, "w")  # noqa: SIM115 - open for as long as the process
    sys.stderr = sys.stderr or open(os.devnull, "w")  # noqa: SIM115
