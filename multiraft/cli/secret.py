"""`multiraft secret`: the cluster's secret, and what clients get of it. No host is asked."""

from __future__ import annotations

import os

import click

from multiraft.cli.exits import CommandGroup
from multiraft.errors import ConfigError
from multiraft.secret import ROLES, SECRETS_MAX, new_secret, read_secrets
from multiraft.transport.authority import authorities_pem, token_of

file_argument = click.argument(
    "path",
    metavar="FILE",
    envvar="MULTIRAFT_SECRET_FILE",
    callback=lambda _context, _argument, path: path and os.path.expanduser(path),
)


@click.group("secret", cls=CommandGroup)
def command() -> None:
    """Create the secret that all hosts of a cluster share, and tokens for its clients.

    \b
      multiraft secret new /etc/multiraft/secret
      multiraft secret token /etc/multiraft/secret --role admin > admin.token
      multiraft secret ca /etc/multiraft/secret > ca.pem
    """


@command.command("new")
@file_argument
@click.option("--add", is_flag=True, help="Add a second secret to FILE, which is to replace the first.")
def new(path: str, add: bool) -> None:
    """Write a new secret to FILE, which only you can read. Copy it to every host.

    \b
      multiraft secret new /etc/multiraft/secret
    """
    kept = read_secrets(path, "FILE") if add else ()
    if len(kept) >= SECRETS_MAX:
        raise ConfigError("FILE", f"{path} has two secrets; finish that change, and delete its first line")
    if add:
        with open(path, "rb") as old:
            if b"\0" in (content := old.read()):
                raise ConfigError("FILE", f"{path} is UTF-16; save the file as UTF-8")
    separator = "\n" if add and not content.endswith(b"\n") else ""
    try:
        # Appending keeps the file's owner and mode, which the host depends on.
        number = os.open(path, os.O_WRONLY | (os.O_APPEND if add else os.O_CREAT | os.O_EXCL), 0o600)
        with open(number, "w", encoding="ascii") as file:
            file.write(separator + new_secret())
            file.flush()
            os.fsync(number)
    except FileExistsError:
        raise ConfigError("FILE", f"{path} exists; to change a cluster's secret, use --add") from None
    except OSError as error:
        raise ConfigError("FILE", f"cannot write {path}: {error.strerror}") from None


@command.command("token")
@file_argument
@click.option(
    "--role",
    type=click.Choice(ROLES),
    default="data",
    show_default=True,
    help="What the token allows. Each role includes those before it.",
)
def token(path: str, role: str) -> None:
    """Print a token of the newest secret in FILE.

    \b
      multiraft secret token /etc/multiraft/secret --role admin > admin.token
    """
    print(token_of(read_secrets(path, "FILE")[-1], role))


@command.command("ca", short_help="Print the certificate with which other programs verify the hosts.")
@file_argument
def ca(path: str) -> None:
    """Print the certificate with which curl, Redis clients and Prometheus verify the hosts.

    It is that of the newest secret in FILE.

    \b
      multiraft secret ca /etc/multiraft/secret > ca.pem
    """
    print(authorities_pem(read_secrets(path, "FILE")[-1:]), end="")
