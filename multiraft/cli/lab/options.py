"""Turns the options of `multiraft bench` into plans, and refuses those that do not go together."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import Any

import click
from click.core import ParameterSource

from multiraft.cli.admin import open_api
from multiraft.cli.lab.bench_config import OWN_SETTINGS, TRANSACTION_MODES, WORKLOAD, host_config
from multiraft.cli.lab.faults import Faults
from multiraft.cli.lab.plan import Plan
from multiraft.cli.lab.sweep import SWEPT
from multiraft.cli.lab.user_code import load_setup, load_workload, payload_of
from multiraft.cli.lab.ycsb import MODE
from multiraft.config import dialable
from multiraft.logs import tell

RECORD_BYTES = 1000
"""Size of YCSB's records: ten fields of a hundred bytes."""
FIT_TAKES = (
    "fit",
    "hosts",
    "groups",
    "age",
    "seconds",
    "settings",
    "report",
    "compare",
    "data_dir",
    "as_json",
)
FIT_LOAD_TAKES = ("rate", "p99_ms", "payload", "inflight", "warmup", "forwarded")
OWN_HOSTS = (
    *("served", "hosts", "groups", "machines", "proposal", "forwarded", "age"),
    *("kill_at", "pause_at", "away", "data_dir", "settings"),
)
"""Options that need hosts which the run starts itself."""
CREDENTIALS = ("token_file", "cert", "key", "ca")


def _refuse(names: Sequence[str], reason: str) -> None:
    """Raises: UsageError, if one of these options is given."""
    for option in click.get_current_context().command.params:
        if option.name in names and is_given(option.name):
            raise click.UsageError(f"{option.opts[0]} {reason}")


def _choose_target(asked: dict[str, Any]) -> None:
    """Where the load comes from, and where it goes. Raises: UsageError, ConfigError."""
    addresses, is_served = asked.pop("connect"), asked.pop("served")
    credentials = {name: asked.pop(name) for name in CREDENTIALS}
    if addresses is not None:
        _refuse(OWN_HOSTS, "needs hosts that the run starts itself, and cannot be combined with --connect")
        if not is_given("mode"):
            asked["mode"] = "put"
        elif asked["mode"] not in TRANSACTION_MODES:
            raise click.UsageError(
                f"--mode {asked['mode']} needs hosts that the run starts itself. "
                f"--connect takes --mode {', '.join(TRANSACTION_MODES)}, --ycsb or --workload"
            )
        listed = [each.strip() for each in addresses.split(",") if each.strip()] or [addresses]
        apis = {dialable(each, "--connect"): open_api(each, **credentials) for each in listed}
        words = tuple(f"--{name.replace('_', '-')}={path}" for name, path in credentials.items() if path)
        asked |= {"connect": tuple(apis.values()), "credentials": words, "groups": (1,)}
        return
    _refuse(CREDENTIALS, "needs --connect")
    if not is_served:
        _refuse(("workload", "clients"), "needs --connect or --served")
        asked["clients"] = 0
    elif asked["forwarded"] or asked["mode"] == "callback-write":
        raise click.UsageError("--served cannot be combined with --forwarded or --mode callback-write")
    elif own := [name for name in asked["settings"] if name in OWN_SETTINGS]:
        raise click.UsageError(f"--served cannot be combined with --set {own[0]}")


def plans_of(asked: dict[str, Any]) -> list[Plan]:
    """What is to be measured: a plan for each combination of values. Raises: UsageError, ConfigError."""
    _choose_target(asked)
    modes = _modes(asked)
    _load_code(asked, modes)
    if 0 in asked["groups"] and not (asked["workload"] and asked.get("code")):
        listed = ",".join(map(str, asked["groups"]))
        raise click.UsageError(
            f"--groups: 0 in {listed!r} needs a --workload that creates the ranges of --machines"
        )
    if asked["clients"] > min(asked["inflight"]):
        raise click.UsageError("--inflight must be at least the number of --clients")
    asked["rate"] = asked["rate"] or (None,)
    faults = Faults(asked.pop("kill_at"), asked.pop("pause_at"), asked.pop("away"))
    if faults and asked["clients"] and not is_given("seconds"):
        asked["seconds"] += faults.in_order()[-1][0] + faults.away_s  # to see the host catch up
    values = itertools.product(modes, *(asked.pop(name) for name in SWEPT))
    names = ("mode", *SWEPT)
    plans = [Plan(**asked, **dict(zip(names, each, strict=True)), faults=faults) for each in values]
    wanted = plans[0]
    if wanted.mode == "idle" and (wanted.rate or wanted.forwarded):
        raise click.UsageError("--rate and --forwarded need operations; mode idle has none")
    if wanted.forwarded and wanted.hosts == 1:
        raise click.UsageError("--forwarded needs more than one host")
    if faults and (wanted.mode == "idle" or wanted.hosts < 3):
        raise click.UsageError("--kill-at and --pause-at need operations and at least three hosts")
    if fault := faults.fault_in(wanted.seconds):
        raise click.UsageError(fault)
    host_config("checked", wanted.mode, wanted.settings)  # before anything is started
    return plans


def _modes(asked: dict[str, Any]) -> list[str]:
    """The modes to measure, checked against the other options. Raises: UsageError."""
    workloads, mode = asked.pop("ycsb"), asked.pop("mode")
    asked["workload"] = asked["workload"] or ""
    if is_given("workload"):
        _refuse(("mode", "ycsb", "records", "payload", "proposal"), "cannot be combined with --workload")
        load_workload(asked["workload"])
        load_setup(asked["workload"])
        asked |= {"records": 0, "payload": (0,)}
        return [WORKLOAD]
    if not workloads and mode in TRANSACTION_MODES:
        if asked["forwarded"] or asked["records"] < max(asked["groups"]):
            raise click.UsageError(f"--mode {mode} needs as many --records as groups, and no --forwarded")
        return [mode]
    if not workloads:
        if is_given("records"):
            raise click.UsageError("--records needs --ycsb")
        asked["records"] = 0
        return [mode]
    if is_given("mode") or asked["forwarded"]:
        raise click.UsageError("--ycsb cannot be combined with --mode or --forwarded")
    if not is_given("payload"):
        asked["payload"] = (RECORD_BYTES,)
    if asked["records"] < max(asked["groups"]):
        raise click.UsageError("--records must be at least the number of groups")
    return [f"{MODE}{each}" for each in workloads]


def _load_code(asked: dict[str, Any], modes: Sequence[str]) -> None:
    """Try the application's code before any host starts. Raises: UsageError, ConfigError."""
    machines, proposal = asked.pop("machines"), asked.pop("proposal")
    if machines is None and proposal is None:
        return
    from multiraft.engine.host.factory import load_factory
    from multiraft.runtime.application import load_callable
    from multiraft.sqlite import Tenants

    if modes[0] not in ("write", "callback-write", "idle", WORKLOAD):
        raise click.UsageError("--machines and --proposal need --mode write, callback-write or idle")
    factory = None if machines is None else load_factory(machines, "--machines")
    if isinstance(factory, type) and issubclass(factory, Tenants):
        if modes[0] == WORKLOAD:
            if is_given("groups") and any(asked["groups"]):
                tell("multiraft: warning: --groups is ignored: each tenant of the workload is a group")
            asked["groups"] = (0,)
        elif proposal is None and (modes[0] != "idle" or asked["age"]):
            raise click.ClickException(
                "Tenants takes only the calls of a Tenant: add --served, and make them in a --workload"
            )
    if proposal is not None:
        if is_given("payload"):
            raise click.UsageError("--proposal cannot be combined with --payload")
        asked["payload"] = (len(payload_of(load_callable(proposal, "--proposal"), 0)),)
    asked["code"] = machines or "", proposal or ""


def is_given(name: str) -> bool:
    return click.get_current_context().get_parameter_source(name) is ParameterSource.COMMANDLINE


def check_fits_fit(*, is_loaded: bool) -> None:
    """Raises: UsageError, for options that `--fit` would ignore."""
    context = click.get_current_context()
    for name, value in context.params.items():
        option = f"--{name.replace('_', '-')}"
        if name in (*FIT_TAKES, "machines", "proposal") or not is_given(name):
            continue
        if name not in FIT_LOAD_TAKES:
            raise click.UsageError(f"--fit cannot be combined with {option}")
        if not is_loaded and not (name == "payload" and context.params["age"]):
            raise click.UsageError(f"--fit cannot be combined with {option}, unless --p99-ms is given")
        if isinstance(value, tuple) and len(value) > 1:
            raise click.UsageError(f"--fit takes only one value of {option}")
