"""`multiraft completion SHELL`: the script that lets a shell complete commands and options."""

from __future__ import annotations

import click
from click.shell_completion import get_completion_class


@click.command("completion")
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
@click.pass_context
def command(ctx: click.Context, shell: str) -> None:
    """Print the completion script for SHELL.

    \b
      multiraft completion bash > ~/.local/share/bash-completion/completions/multiraft
      multiraft completion zsh > "${fpath[1]}/_multiraft"
      multiraft completion fish > ~/.config/fish/completions/multiraft.fish
    """
    kind = get_completion_class(shell)
    assert kind is not None
    print(kind(ctx.find_root().command, {}, "multiraft", "_MULTIRAFT_COMPLETE").source())
