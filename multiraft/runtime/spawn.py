"""Command line and environment for child interpreters, which must not import from the working directory."""

from __future__ import annotations

import os
import site
import sys
from importlib.util import find_spec


def python_command(module: str) -> list[str]:
    """Return the command that runs `module`. Use it together with `python_environment`."""
    return [sys.executable, "-P", "-m", module]


def python_environment(module: str = "multiraft") -> dict[str, str]:
    """Return an environment in which a child finds multiraft and `module` even if they are not installed."""
    installed = {*site.getsitepackages(), site.getusersitepackages()}
    paths = os.environ.get("PYTHONPATH", "").split(os.pathsep)
    for package in ("multiraft", module.partition(".")[0]):
        if (spec := find_spec(package)) is not None:
            roots = map(os.path.dirname, spec.submodule_search_locations or [spec.origin or ""])
            paths += [root for root in roots if root not in installed]
    # An empty entry would mean the working directory.
    return {**os.environ, "PYTHONPATH": os.pathsep.join(dict.fromkeys(filter(None, paths)))}
