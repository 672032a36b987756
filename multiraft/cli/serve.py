"""`multiraft serve`: a host of the sharded key-value store."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Mapping
from contextlib import AbstractContextManager, nullcontext, suppress
from typing import Any, Final

import attrs
import click
import trio

from multiraft.cli.exits import DONE, REMOVED
from multiraft.cli.settings import settings_option
from multiraft.config import HostConfig, config_from, dialable, normalize_address, placed
from multiraft.exposure import checked_secrets, require_closed_ports
from multiraft.kv.config import (
    DEFAULT_GROUPS,
    HOSTS_MAX,
    KvTable,
    ServeConfig,
    members_of,
    misspelled,
    read_tables,
    serve_config,
    with_own_peer,
)
from multiraft.logs import LEVELS, get_logger, log_to_stderr
from multiraft.runtime.exception_groups import ungrouped
from multiraft.runtime.poller import PollingClock
from multiraft.runtime.rocksdb import require_rocksdb
from multiraft.transport.visits import raise_file_limit

HOST_OPTIONS: Final = ("listen", "advertise", "http", "http_advertise", "data_dir", "cluster_id")
"""Options that are fields of `HostConfig`."""


def _hosts(_: click.Context, __: click.Parameter, text: str | None) -> int | str | None:
    if text is None or text == "auto":
        return text
    if not (text.isascii() and text.isdecimal() and 1 <= int(text) <= HOSTS_MAX):
        raise click.BadParameter(f"{text!r} is neither auto nor a number from 1 to {HOSTS_MAX}")
    return int(text)


@click.command("serve")
@click.option(
    "--config", "path", type=click.Path(dir_okay=False), help="TOML configuration file. Options override it."
)
@click.option("--listen", metavar="HOST:PORT", help="Address to listen on for other hosts.")
@click.option("--advertise", metavar="HOST:PORT", help="Address that other hosts dial.  [default: --listen]")
@click.option("--http", metavar="HOST:PORT", help="Address for the HTTP API, admin API, web UI and metrics.")
@click.option("--http-advertise", metavar="HOST:PORT", help="Address that clients dial.  [default: --http]")
@click.option("--redis", metavar="HOST:PORT", help="Address for Redis clients.")
@click.option(
    "--redis-password-file",
    type=click.Path(dir_okay=False),
    help="File whose first line is the Redis password.",
)
@click.option(
    "--redis-split-transactions",
    type=bool,
    metavar="true|false",
    help="Make MULTI without WATCH atomic only within each range, which is cheaper.  [default: false]",
)
@click.option(
    "--functions",
    metavar="MODULE",
    multiple=True,
    callback=lambda _context, _option, names: [*names] or None,
    help="Python module whose functions clients can call. Repeatable; the same on every host.",
)
@click.option(
    "--machines",
    metavar="MODULE:NAME",
    help="Serve your own state machines in place of the store: the factory that open_cluster takes.",
)
@click.option(
    "--application",
    metavar="NAME",
    multiple=True,
    callback=lambda _context, _option, names: [*names] or None,
    help="With --machines: a name that keeps out other applications. Repeat it for former names.",
)
@click.option(
    "--library-version",
    metavar="VERSION",
    help="With --machines: change the cluster's version of SQLite, or another library. Stop all hosts first.",
)
@click.option("--data-dir", help="Data directory. Created if missing.")
@click.option(
    "--peers", metavar="HOST:PORT,...", help="Listen addresses of the initial hosts; the same list on each."
)
@click.option(
    "--groups",
    type=int,
    help=f"Initial number of ranges; with --machines it may be 0.  [default: {DEFAULT_GROUPS}]",
)
@click.option(
    "--sample",
    type=click.Path(dir_okay=False),
    hidden=True,
    help="File of sample keys that determine the initial range boundaries.",
)
@click.option(
    "--join",
    is_flag=False,
    flag_value="",
    metavar="[HOST:PORT,...]",
    help="Listen addresses of hosts in the cluster to join. Without a value, start empty and wait for "
    "`multiraft join` or `multiraft host replace`.",
)
@click.option(
    "--restore",
    metavar="DIR",
    callback=lambda _context, _option, path: path and placed(path, "restore"),
    help="Start a new cluster from this backup. A host with other data refuses.",
)
@click.option(
    "--hosts",
    callback=_hosts,
    metavar="N|auto",
    help="Number of host processes on this machine; auto starts one per core.  [default: 1]",
)
@click.option("--shared-http", hidden=True, help="Additional HTTP address shared with other processes.")
@click.option(
    "--shares-late", is_flag=True, hidden=True, help="Open the shared address only once this host is serving."
)
@click.option("--siblings", hidden=True, default="", help="Addresses of all hosts that share the ports.")
@click.option("--zone", help="Failure domain, such as a data centre. Replicas are spread across zones.")
@click.option("--machine", help="Name of the computer, shared by all its hosts.  [default: detected]")
@click.option("--capacity", type=float, help="Relative share of replicas for this host.  [default: 1]")
@click.option("--cluster-id", help="Cluster name. Hosts with a different name are refused.")
@click.option(
    "--secret-file",
    metavar="FILE",
    help="The cluster's secret, from `multiraft secret new`. Needed unless all addresses are loopback ones.",
)
@click.option(
    "--insecure",
    is_flag=True,
    help="Let in hosts and clients without credentials, while a running cluster gets its secret.",
)
@settings_option
@click.option(
    "--log-level", type=click.Choice(LEVELS), default="info", show_default=True, help="Minimum log level."
)
@click.option(
    "--log-format",
    type=click.Choice(["text", "json"]),
    envvar="MULTIRAFT_LOG_FORMAT",
    default="text",
    show_default=True,
    help="Log as text lines or as JSON objects.",
)
@click.option("--watch-stdin", is_flag=True, hidden=True, help="Stop when standard input ends.")
def command(path: str | None, log_level: str, log_format: str, watch_stdin: bool, **options: Any) -> int:
    """Run a host of the key-value store, or of your own state machines.

    To bootstrap a cluster, start each initial host with the same --peers. To add a host later, start it with
    --join and the address of any member. It serves all keys immediately and receives replicas automatically.

    SIGTERM or Ctrl-C shuts the host down gracefully; a second signal stops it immediately.

    \b
      multiraft serve --listen 127.0.0.1:7001 --http 127.0.0.1:8001 --data-dir data
      multiraft serve --secret-file secret --listen 10.0.0.1:7001 --http 10.0.0.1:8001 --data-dir data
      multiraft serve --config host.toml --join 10.0.0.1:7001
      multiraft serve --config host.toml
      multiraft serve --config host.toml --machines shop:Shop --groups 0
    """
    # As settings they reach the children of --hosts too.
    given = {name: options.pop(name) for name in ("secret_file", "insecure")}
    options["settings"] |= {name: value for name, value in given.items() if value not in (None, False)}
    wanted = _wanted(path, options)
    require_closed_ports(wanted.host, wanted.access.token)  # with --hosts, children would be restarted
    checked_secrets(wanted.host)
    log_to_stderr(log_level, json=log_format == "json")
    for fault in misspelled(os.environ):
        get_logger("multiraft.kv").warning(fault)
    if options["peers"] is not None:
        _check_listed(wanted, options["peers"])
    code = _application(wanted)  # before trio runs: importing a module may block
    siblings = options["siblings"].split()
    if watch_stdin:
        threading.Thread(target=_follow_parent, args=[siblings], name="watch-stdin", daemon=True).start()
    raise_file_limit()
    os.umask(0o077)  # RocksDB has no option for the mode of its files
    from multiraft.cli.able import check_limits  # not for who only asks for help

    check_limits(wanted.host.data_dir)
    with ungrouped():
        if wanted.hosts is not None and options["shared_http"] is None:  # children read the same settings
            from multiraft.cli.many import COUNTED, check_folders, check_free, count_for, serve_many

            if (count := count_for(wanted.hosts, wanted.host.data_dir)) > 1:
                same = [f"--log-level={log_level}", f"--log-format={log_format}"]
                same += [] if path is None else [f"--config={path}"]
                same += [f"--functions={module}" for module in wanted.functions]
                same += [] if wanted.machines is None else [f"--machines={wanted.machines}"]
                same += [f"--application={name}" for name in wanted.application]
                same += [f"--library-version={each}" for each in filter(None, [wanted.library_version])]
                options |= {name: getattr(wanted.host, name) for name in (*COUNTED, "probe_http")}
                if not isinstance(wanted.join, bool):
                    options["join"] = ",".join(wanted.join)
                check_folders(count, wanted.host.data_dir)
                trio.run(check_free, wanted)
                trio.run(serve_many, count, options, same)
                return DONE
        with _traces(wanted.host):
            shares = options["shared_http"], options["shares_late"], siblings
            return trio.run(_serve, wanted, code, *shares, options["restore"], clock=PollingClock())


def _application(wanted: ServeConfig) -> Any:
    """Its machine factory, or else its functions."""
    if wanted.machines is not None:
        from multiraft.engine.host.factory import load_factory

        return load_factory(wanted.machines, "kv.machines")
    require_rocksdb()
    if not wanted.functions:
        return []
    from multiraft.kv.functions import load_functions

    return load_functions(wanted.functions)


def _traces(config: HostConfig) -> AbstractContextManager[None]:
    if config.traces_per_s is not None:
        with suppress(ImportError):  # the host says what is missing
            from multiraft.engine.host.telemetry import exporting

            return exporting(config.advertise or config.listen)
    return nullcontext()


async def _serve(
    wanted: ServeConfig,
    code: Any,
    shared_http: str | None,
    shares_late: bool,
    siblings: list[str],
    restore: str | None,
) -> int:
    """Returns the exit status."""
    from multiraft.cluster.bootstrap.dismissal import Dismissed  # not for who only asks for help
    from multiraft.kv.machines import open_machines
    from multiraft.kv.serve import serve_kv, until_stopped

    try:
        if wanted.machines is not None:
            opening = open_machines(wanted, code, shared_http, shares_late, siblings, restore)
            await until_stopped(opening, wanted.host.drain_s, shared_http is not None)
            return DONE
        await serve_kv(
            wanted.host,
            members=members_of(wanted.peers),
            ranges=wanted.ranges,
            join=wanted.join,
            redis=wanted.redis,
            site=wanted.site,
            access=wanted.access,
            shared_http=shared_http,
            shares_late=shares_late,
            siblings=siblings,
            restore=restore,
            functions=code,
            rocksdb_cache_bytes=wanted.rocksdb_cache_bytes,
        )
    except Dismissed:
        if shared_http is None:
            raise
        return REMOVED  # its parent says what to do (many.py)
    return DONE


def _wanted(path: str | None, options: Mapping[str, Any]) -> ServeConfig:
    """Options stand above variables, and these above the file."""
    values, kv = read_tables(path, os.environ)
    given = {name: value for name, value in options.items() if value is not None}
    values |= {name: given[name] for name in HOST_OPTIONS if name in given} | given["settings"]
    for name in ("listen", "http", "data_dir"):
        if name not in values and (path is None or "hosts" in given or kv.hosts):
            raise click.UsageError(f"--{name.replace('_', '-')} is required (or `{name}` in --config)")
    if "join" in given and "peers" in given:
        raise click.UsageError("--join cannot be combined with --peers")
    config = config_from(values)
    told = {name: given[name] for name in attrs.fields_dict(KvTable) if name in given}
    if "join" in given or "peers" in given:
        told |= {"peers": _with_own(config, options["peers"]), "join": _joined(options["join"])}
    if "sample" in given:
        told |= {"sample": os.path.abspath(given["sample"]), "boundaries": None}
    if given.get("redis_password_file"):
        file = os.path.abspath(os.path.expanduser(given["redis_password_file"]))
        told |= {"redis_password_file": file, "redis_password": None}
    folder = os.getcwd() if path is None else os.path.dirname(os.path.abspath(path))
    return serve_config(config, attrs.evolve(with_own_peer(kv, config, os.environ), **told), folder)


def _joined(join: str | None) -> bool | list[str]:
    addresses = [each.strip() for each in (join or "").split(",") if each.strip()]
    return [dialable(each, "join") for each in addresses] or join is not None


def _with_own(config: HostConfig, peers: str | None) -> list[str] | None:
    """The addresses in `peers`, and this host's own: some take "peers" to mean the others."""
    if peers is None:
        return None
    return [config.advertise or config.listen, *(peer.strip() for peer in peers.split(",") if peer.strip())]


def _check_listed(wanted: ServeConfig, peers: str) -> None:
    """Warn if the list lacks this host's address. A list of the others is fine, but the address may be
    wrong."""
    own, *others = wanted.peers
    listed = [member.address for member in members_of(others)] if others else []
    if normalize_address(own) not in listed:
        log = get_logger("multiraft.kv")
        log.warning("this host's own address is not in --peers, and is added to it", address=own, peers=peers)


def _follow_parent(siblings: list[str]) -> None:
    """Each line lists the hosts that remain. The pipe ends with the parent, even if that was killed."""
    with open(0, "rb", buffering=0, closefd=False) as pipe:
        for line in pipe:
            siblings[:] = line.decode(errors="replace").split()
    os.kill(os.getpid(), signal.SIGTERM)
