"""Chooses between the compiled modules and their Python sources, once per process.

Compiled modules depend on each other's memory layout, so either all of them are used or none. They are kept
in `_binaries`, where only this finder looks, so a binary cannot shadow a source file that was edited.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Awaitable, Callable
from importlib.machinery import EXTENSION_SUFFIXES, ExtensionFileLoader, ModuleSpec
from zlib import crc32

_PACKAGE = os.path.dirname(__file__)
_SUFFIX = EXTENSION_SUFFIXES[0]


class Binaries:
    """An import finder for the compiled modules of the package in the directory `package`.

    Attributes:
        paths: The binary of each module. Empty if the sources are used.
        reason: Why the sources are used.
        stale: Whether there are binaries that do not match the sources.
    """

    def __init__(self, package: str, wanted: str) -> None:
        if wanted not in ("", "python", "compiled"):
            raise ImportError(f"MULTIRAFT_BUILD must be 'compiled' or 'python', not {wanted!r}")
        self.paths: dict[str, str] = {}
        self.stale = False
        self.reason = "MULTIRAFT_BUILD=python" if wanted == "python" else self._load(package)
        if self.reason and wanted == "compiled":
            raise ImportError(f"MULTIRAFT_BUILD=compiled, but {self.reason}")

    def _load(self, package: str) -> str:
        manifest = _read(f"{package}/_binaries/manifest{_SUFFIX}.txt").decode(errors="replace")
        if not manifest or manifest.startswith("#"):
            return manifest[2:] or "nothing was compiled for this interpreter"
        paths = {}
        for line in manifest.splitlines():
            source, _, checksum = line.partition(" ")
            module = "multiraft." + source.rpartition(".")[0].replace("/", ".")
            paths[module] = f"{package}/_binaries/{module}{_SUFFIX}"
            if str(crc32(_read(f"{package}/{source}"))) != checksum or not os.path.exists(paths[module]):
                self.stale = True
                return f"multiraft/{source} has no up-to-date binary"
        self.paths = paths
        return ""

    def find_spec(self, name: str, _path: object = None, _target: object = None) -> ModuleSpec | None:
        if (path := self.paths.get(name)) is None:
            return None
        spec = ModuleSpec(name, ExtensionFileLoader(name, path), origin=path)
        spec.has_location = True
        return spec


def _read(path: str) -> bytes:
    try:
        with open(path, "rb") as file:
            return file.read()
    except OSError:
        return b""


_binaries = Binaries(_PACKAGE, os.environ.get("MULTIRAFT_BUILD", ""))
COMPILED = bool(_binaries.paths)
BUILD = "compiled" if COMPILED else f"pure Python: {_binaries.reason}"
"""The name of the build, for `--version` and reports."""


async def task_entry(job: Callable[..., Awaitable[object]], *arguments: object) -> None:
    """Start tasks of compiled modules with this. trio's locks read `cr_suspended` of a task's outermost
    coroutine, which Cython's coroutines lack."""
    await job(*arguments)


def install() -> None:
    """Call before any module that may be compiled is imported."""
    if COMPILED:
        sys.meta_path.insert(0, _binaries)
    elif _binaries.stale and sys.stderr is not None and sys.stderr.isatty():
        sys.stderr.write(f"multiraft runs as {BUILD}. Run `make build`, or install it again.\n")
