"""The command line's frame: exit statuses, one clear line for each expected failure."""

from __future__ import annotations

import errno
import os
import re
import shlex
import signal
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

from multiraft.cli import main
from multiraft.cli.exits import Interrupted
from multiraft.errors import ConfigError, StorageFailed
from tests.cli.helpers import ROOT, Result, command_line


def run(capsys: pytest.CaptureFixture[str], *arguments: object) -> Result:
    """One command line in this process."""
    status = main.run([str(each) for each in arguments])
    captured = capsys.readouterr()
    return Result(status, captured.out, captured.err)


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (["nonsense"], ["nonsense"]),
        (["statsu"], ["statsu", "Did you mean 'status'?"]),
        (["cluster", "drian"], ["drian", "drain"]),
        (["bench", "--mode", "fast"], ["--mode", "fast"]),
        (["bench", "--hosts", "0"], ["--hosts"]),
        (["bench", "--set", "election_ticks"], ["FIELD=VALUE"]),
        (["bench", "--set", "election_ticks=1"], ["election_ticks", "minimum"]),
        (["bench", "--set", "no_such_field=1"], ["no_such_field"]),
        (["bench", "--mode", "idle", "--rate", "5"], ["--rate", "idle"]),
        (["bench", "--hosts", "1", "--forwarded"], ["--forwarded"]),
        (["demo", "--payload", "0"], ["--payload"]),
        (["demo", "--groups", "0"], ["--groups"]),
        (["serve", "--http", "127.0.0.1:1", "--data-dir", "x"], ["--listen"]),
        (
            ["serve", "--listen", "a:1", "--http", "a:2", "--data-dir", "x", "--join", "--peers", "a:1"],
            ["--join", "--peers"],
        ),
        (
            ["serve", "--listen", "a:1", "--http", "a:2", "--data-dir", "x", "--zone", "east "],
            ["zone", "'east ' has surrounding white space"],
        ),
        (["serve", "--config", "/nonexistent.toml"], ["/nonexistent.toml"]),
        (["serve", "--listen", "here", "--http", "127.0.0.1:1", "--data-dir", "x"], ["listen", "'here'"]),
        (["status"], ["--host"]),
        (["status", "--host", "nowhere"], ["host", "'nowhere'"]),
        (["group", "x", "--host", "127.0.0.1:1"], ["ID", "'x' is not a whole number"]),
        (
            ["serve", "--listen", "a:1", "--http", "b:1", "--data-dir", "x", "--join", "a:1 a:2"],
            ["join", "'a:1 a' is neither a host name"],
        ),
        (["serve", "--listen", "a:1", "--http", "http://A:1", "--data-dir", "x"], ["http", "`listen`, too"]),
        (
            ["serve", "--listen", "a:1", "--http", "a:2", "--redis", "a:2", "--data-dir", "x"],
            ["kv.redis", "`http`, too"],
        ),
        (["wal", "verify", "/nonexistent"], ["/nonexistent"]),
        (["wal", "mend", "x"], ["mend"]),
    ],
)
def test_wrong_usage(capsys: pytest.CaptureFixture[str], arguments: list[str], words: list[str]) -> None:
    """Status 2, and one line that names what is wrong."""
    result = run(capsys, *arguments)
    assert result.status == 2
    assert result.out == ""
    assert result.error.startswith("multiraft: error: ")
    assert result.error.count("\n") == 1
    for word in words:
        assert word in result.error


@pytest.mark.parametrize(
    ("error", "status"),
    [
        (StorageFailed("the disk\nis gone"), 1),
        (OSError(errno.EADDRINUSE, "Address already in use"), 1),
        (ConfigError("listen", "'x' is not host:port"), 2),
        (click.ClickException("no"), 1),
        (MemoryError(), 1),
        (Interrupted(15), 143),
        (KeyboardInterrupt(), 130),
    ],
)
def test_failures_become_exit_statuses(
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    error: BaseException,
    status: int,
) -> None:
    """Nothing that can be expected ends in a traceback, and a message is one line."""

    @click.command()
    def failing() -> None:
        raise error

    monkeypatch.setattr(main.multiraft, "get_command", lambda *_: failing)
    result = run(capsys, "failing")
    assert result.status == status
    assert result.out == ""
    lines = result.error.strip().splitlines()
    if isinstance(error, (Interrupted, KeyboardInterrupt)):
        assert lines == []
    else:
        assert len(lines) == 1
        assert lines[0].startswith("multiraft: error: ")


def test_what_the_system_refuses_is_said_in_its_words(
    capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    """Without the number that it has in C."""
    (tmp_path / "wal" / "0000000000000001.wal").mkdir(parents=True)
    result = run(capsys, "wal", "verify", tmp_path)
    wanted = f"multiraft: error: {tmp_path}/wal/0000000000000001.wal: Is a directory\n"
    assert (result.status, result.error) == (1, wanted)


def test_bug_is_not_hidden(monkeypatch: pytest.MonkeyPatch) -> None:
    """What we did not expect keeps its traceback."""

    @click.command()
    def broken() -> None:
        raise ZeroDivisionError

    monkeypatch.setattr(main.multiraft, "get_command", lambda *_: broken)
    with pytest.raises(ZeroDivisionError):
        main.run(["broken"])


def test_help_names_every_command(capsys: pytest.CaptureFixture[str]) -> None:
    """Without importing any of them."""
    result = run(capsys, "--help")
    assert result.status == 0
    for name in main.COMMANDS:
        assert f"\n  {name} " in result.out


@pytest.mark.parametrize("name", main.COMMANDS)
def test_each_command_has_help(capsys: pytest.CaptureFixture[str], name: str) -> None:
    """Every place in the table leads to a command."""
    result = run(capsys, name, "--help")
    assert result.status == 0
    assert result.out.startswith(f"Usage: multiraft {name}")


@pytest.mark.parametrize("arguments", [[], ["wal"], ["members"], ["recover"]])
def test_no_command_is_wrong_usage(capsys: pytest.CaptureFixture[str], arguments: list[str]) -> None:
    """The help goes where errors go."""
    result = run(capsys, *arguments)
    assert result.status == 2
    assert result.out == ""
    assert result.error.startswith("Usage: multiraft")


@pytest.mark.parametrize("command", [["status"], ["groups"], ["group", "1"]])
def test_nobody_answers(capsys: pytest.CaptureFixture[str], command: list[str]) -> None:
    """A port that nobody listens on."""
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{bound.getsockname()[1]}"
        result = run(capsys, *command, "--host", address)
    assert result.status == 1
    assert result.error.startswith(f"multiraft: error: cannot connect to {address}")


def test_a_name_that_nobody_knows(capsys: pytest.CaptureFixture[str]) -> None:
    """RFC 6761: it never has an address."""
    result = run(capsys, "status", "--host", "multiraft.invalid:8001")
    assert result.status == 1
    assert "cannot resolve multiraft.invalid" in result.error


def test_data_dir_that_cannot_be_made(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    """A file where a folder should be."""
    (tmp_path / "file").write_text("")
    result = run(capsys, "bench", "--data-dir", tmp_path / "file" / "data")
    assert result.status == 2
    assert "data_dir: cannot create" in result.error


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_shells_complete_commands(capsys: pytest.CaptureFixture[str], shell: str) -> None:
    assert "_MULTIRAFT_COMPLETE" in run(capsys, "completion", shell).out


@pytest.mark.parametrize(("words", "found"), [("multiraft ho", "host"), ("multiraft host dr", "drain")])
def test_what_a_shell_is_answered(words: str, found: str) -> None:
    """As the script of bash asks."""
    asked = {"_MULTIRAFT_COMPLETE": "bash_complete", "COMP_WORDS": words, "COMP_CWORD": str(words.count(" "))}
    done = subprocess.run(
        command_line(), env={**os.environ, **asked}, capture_output=True, text=True, check=True, cwd=ROOT
    )
    assert done.stdout.split() == [f"plain,{found}"]


def leaves(command: click.Command, name: str) -> Iterator[tuple[str, click.Command]]:
    """Every command that does something, by its full name."""
    if not isinstance(command, click.Group):
        yield name, command
        return
    context = click.Context(command, info_name=name)
    for each in command.list_commands(context):
        found = command.get_command(context, each)
        assert found is not None
        yield from leaves(found, f"{name} {each}")


def command_groups(group: click.Group, *words: str) -> Iterator[tuple[tuple[str, ...], list[str]]]:
    """The words that lead to each group, at any depth, and the names of its commands."""
    context = click.Context(group)
    names = group.list_commands(context)
    yield words, names
    for name in names:
        if isinstance(found := group.get_command(context, name), click.Group):
            yield from command_groups(found, *words, name)


def test_no_listing_cuts_off_a_description(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Click shortens a first sentence that does not fit the line, unless the command has a `short_help`."""
    monkeypatch.setenv("COLUMNS", "80")
    groups = dict(command_groups(main.multiraft))
    assert {(), ("cluster",), ("host",), ("config",)} <= groups.keys()
    for words, names in groups.items():
        listing = run(capsys, *words, "--help").out.partition("\nOptions:")[2]
        for name in names:
            assert re.search(rf"^  {name}  +\S", listing, re.MULTILINE), (*words, name)
        assert [line for line in listing.splitlines() if line.endswith("...")] == []


@pytest.mark.parametrize(("group", "other"), [("host", "cluster"), ("cluster", "host")])
def test_each_drain_names_the_other(capsys: pytest.CaptureFixture[str], group: str, other: str) -> None:
    assert f"`multiraft {other} drain`" in " ".join(run(capsys, group, "drain", "--help").out.split())


@pytest.mark.slow
def test_help_shows_examples_and_they_are_right() -> None:
    """Whoever copies one, and puts in an address, is told of no wrong option."""
    count = 0
    for name, command in leaves(main.multiraft, "multiraft"):
        lines = [line.strip() for line in (command.help or "").splitlines()]
        examples = [line.partition(" || ")[0] for line in lines if re.match(rf"(\w+=\S+ )*{name} ", line)]
        assert examples, f"{name} has no example in its docstring"
        for example in examples:
            arguments = shlex.split(example.partition(name)[2].partition(" > ")[0])
            command.make_context(name, arguments)
            count += 1
    assert count > 30


SERVERS = {"quart", "hypercorn", "structlog", "rocksdict", "multiraft.engine.host.host"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "unwanted"),
    [
        ("status --host 127.0.0.1:1", SERVERS | {"httpx", "trio"}),
        ("config default", SERVERS),
        ("serve --help", SERVERS),
    ],
)
def test_a_command_imports_only_what_it_needs(command: str, unwanted: set[str]) -> None:
    """With all of them it would answer after a second instead of a fifth of one."""
    python, *rest = command_line(*command.split())
    done = subprocess.run(
        [python, "-X", "importtime", *rest], capture_output=True, text=True, check=False, cwd=ROOT
    )
    imported = {line.rpartition("|")[2].strip() for line in done.stderr.splitlines()}
    assert "multiraft.cli.main" in imported
    assert not imported & unwanted


@pytest.fixture
def hears_ctrl_c() -> Iterator[None]:
    """What a shell starts in the background ignores it, and so does whoever that starts."""
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, before)


@pytest.mark.usefixtures("hears_ctrl_c")
@pytest.mark.parametrize("mark", ["multiraft.errors", "multiraft.cli.main", "multiraft.cli.status"])
def test_ctrl_c_during_the_imports_says_nothing(mark: str) -> None:
    """They take a fifth of a second, in which people notice what they have mistyped."""
    with socket.create_server(
        ("127.0.0.1", 0)
    ) as silent:  # so the command waits, should the signal come late
        python, *rest = command_line("top", "--host", f"127.0.0.1:{silent.getsockname()[1]}")
        with subprocess.Popen(
            [python, "-X", "importtime", *rest], stderr=subprocess.PIPE, text=True
        ) as process:
            assert process.stderr is not None
            while mark not in (line := process.stderr.readline()):
                assert line, "it ended before"
            process.send_signal(signal.SIGINT)
            assert "Traceback" not in process.stderr.read()
    assert process.returncode in {-signal.SIGINT, 130}


@pytest.mark.usefixtures("hears_ctrl_c")
def test_ctrl_c_in_a_callback_of_an_import_ends_the_command(tmp_path, monkeypatch):
    (tmp_path / "interrupted.py").write_text(
        "import signal, weakref\nweakref.finalize(set(), signal.raise_signal, signal.SIGINT)\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setitem(main.COMMANDS, "top", ("interrupted:top", ""))
    assert main.run(["top"]) == 130
