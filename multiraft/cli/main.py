"""The entry point: finds the command, and turns every expected failure into one clear line.

exits.py has the exit statuses.
"""

from __future__ import annotations

import gc
import importlib
import io
import os
import signal
import sys
from collections.abc import Sequence
from difflib import get_close_matches
from typing import TYPE_CHECKING, NoReturn

import click

from multiraft.cli.exits import DONE, FAILED, WRONG_USAGE, CommandGroup, Interrupted
from multiraft.errors import ConfigError, MultiraftError, without_credentials
from multiraft.logs import tell

if TYPE_CHECKING:
    from click.shell_completion import CompletionItem

STDERR = 2

SECTIONS = {
    "Run": {
        "serve": ("multiraft.cli.serve:command", "Run a host of the store, or of your own state machines."),
        "config": ("multiraft.cli.config:command", "Create and check configuration files."),
        "secret": ("multiraft.cli.secret:command", "Create the cluster's secret, and tokens for clients."),
        "demo": ("multiraft.cli.demo.demo:command", "Run a local cluster through failures."),
        "bench": ("multiraft.cli.lab.bench:command", "Measure throughput, latency, CPU and memory."),
        "completion": (
            "multiraft.cli.completion:command",
            "Print a completion script for bash, zsh or fish.",
        ),
    },
    "Read and write": {
        "get": ("multiraft.cli.data:get", "Show a key's value, expiry and fields."),
        "put": ("multiraft.cli.data:put", "Store a value."),
        "delete": ("multiraft.cli.data:delete", "Delete a key, or all keys with a prefix."),
        "scan": ("multiraft.cli.data:scan", "List keys and values in order."),
    },
    "Monitor": {
        "status": ("multiraft.cli.status:status", "Report the health of the whole cluster."),
        "top": ("multiraft.cli.top:command", "Show load and the busiest ranges or keys, live."),
        "groups": ("multiraft.cli.status:groups", "List a host's groups and their key ranges."),
        "group": ("multiraft.cli.status:group", "Show one group in detail."),
        "events": ("multiraft.cli.events:command", "Stream a host's events."),
    },
    "Manage the cluster": {
        "cluster": (
            "multiraft.cli.cluster_commands:command",
            "Bootstrap, configure, drain and remove hosts.",
        ),
        "host": ("multiraft.cli.host:command", "List, drain, replace or readdress hosts."),
        "split": ("multiraft.cli.manage:split", "Split a range in two."),
        "merge": ("multiraft.cli.manage:merge", "Merge two adjacent ranges."),
        "transfer": ("multiraft.cli.manage:transfer", "Transfer a group's leadership."),
        "step-down": ("multiraft.cli.manage:step_down", "Give up a group's leadership."),
        "compact": ("multiraft.cli.compact:command", "Return the disk space of deleted data."),
    },
    "Back up and recover": {
        "backup": ("multiraft.cli.backup:backup", "Write a backup."),
        "restore": ("multiraft.cli.backup:restore", "Restore a backup."),
        "verify": ("multiraft.cli.backup:verify", "Verify a backup offline."),
        "check": ("multiraft.cli.check:command", "Find and repair replicas that differ."),
        "snapshot": ("multiraft.cli.manage:snapshot", "Take a snapshot of one group."),
        "recover": ("multiraft.cli.recover:command", "Recover a group that has lost its quorum."),
        "wal": ("multiraft.cli.wal:command", "Inspect or repair a stopped host's log."),
    },
    "Place groups manually": {
        "create": ("multiraft.cli.manage:create", "Create a group on a host."),
        "join": ("multiraft.cli.manage:join", "Add a host to a group."),
        "leave": ("multiraft.cli.manage:leave", "Remove a host from a group."),
        "remove": ("multiraft.cli.manage:remove", "Delete a group's data from a host."),
        "members": ("multiraft.cli.members:command", "Show and change a group's members."),
    },
}
COMMANDS = {name: entry for section in SECTIONS.values() for name, entry in section.items()}
"""Name, where the command is, help. Its module is imported only when it runs."""

EXAMPLES = """\b
Examples:
  multiraft demo
  multiraft serve --listen 127.0.0.1:7001 --http 127.0.0.1:8001 --data-dir data
  multiraft status --host 127.0.0.1:8001
  multiraft top --host 127.0.0.1:8001
  multiraft cluster drain 3 --host 127.0.0.1:8001
  multiraft backup backups/monday --host 127.0.0.1:8001
  multiraft bench --groups 100

Run `multiraft COMMAND --help` for options and more examples.
"""


class LazyGroup(CommandGroup):
    """A group whose commands are imported when they are called, so that `--help` is quick."""

    def list_commands(self, ctx: click.Context) -> list[str]:  # noqa: ARG002 - click's signature
        return list(COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:  # noqa: ARG002
        if cmd_name not in COMMANDS:
            return None
        module, _, name = COMMANDS[cmd_name][0].partition(":")
        # Imports run weakref callbacks, in which Python would print a KeyboardInterrupt and ignore it.
        blocked = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT])
        try:
            command = getattr(importlib.import_module(module), name)
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, blocked)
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
        width = max(map(len, COMMANDS))
        for title, commands in SECTIONS.items():
            with formatter.section(title):
                formatter.write_dl([(name.ljust(width), text) for name, (_, text) in commands.items()])
        formatter.write_paragraph()
        formatter.write_text(EXAMPLES)


def _version(ctx: click.Context, _: click.Parameter, wanted: bool) -> None:
    if wanted:
        from multiraft import __version__  # it is looked up among all that is installed
        from multiraft.compiled import BUILD

        print(f"multiraft {__version__} ({BUILD})")
        ctx.exit()


@click.group(cls=LazyGroup, context_settings={"help_option_names": ["-h", "--help"]})
@click.option(
    "--version", is_flag=True, is_eager=True, expose_value=False, callback=_version, help="Print the version."
)
def multiraft() -> None:
    """Run and manage multiraft hosts and clusters."""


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
    tell(f"multiraft: error: {' '.join(without_credentials(message).split())}")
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
