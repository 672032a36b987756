"""Compile every module that has a .pxd file. Everything else is configured in pyproject.toml.

The binaries go to multiraft/_binaries with the checksums of their sources; multiraft/compiled.py loads them.
See docs/deploy.md and CONTRIBUTING.md.
"""

from __future__ import annotations

import hashlib
import multiprocessing
import os
import re
import shlex
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import zlib
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import suppress
from functools import cache
from glob import glob
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path

from setuptools import Extension, setup
from setuptools.command.build_ext import build_ext

WANTED = os.environ.get("MULTIRAFT_BUILD", "")
CACHE = Path(os.environ.get("MULTIRAFT_BUILD_CACHE") or "build/cache")
SUFFIX = sysconfig.get_config_var("EXT_SUFFIX")
# Assertions, bounds, None and overflow are all checked. Only .pxd files give C types.
DIRECTIVES = {"language_level": 3, "annotation_typing": False, "overflowcheck": True, "nonecheck": True}
# Modules whose objects go through `copy`. The others are spared the code for pickling.
COPIED = ("multiraft.engine.raft.", "multiraft.messages", "multiraft.ranges.machine.keyspace")
# Errors since GCC 14. Older compilers must refuse the same code, or it would pass CI.
C_ERRORS = ("incompatible-pointer-types", "int-conversion", "implicit-function-declaration", "implicit-int")
COMPILER = [
    *shlex.split(os.environ.get("CC") or "cc"),
    *(["-bundle", "-undefined", "dynamic_lookup"] if sys.platform == "darwin" else ["-shared", "-fno-plt"]),
    *("-O1", "-fPIC", "-fwrapv", "-pthread", "-DNDEBUG"),
    *(f"-Werror={each}" for each in C_ERRORS),
    *shlex.split(f"{os.environ.get('ARCHFLAGS', '')} {os.environ.get('CFLAGS', '')}"),
]
# Text, because under pip this file is no module that a worker could import.
END_WITH_PARENT = """
import multiprocessing, os, threading
threading.Thread(target=lambda: (multiprocessing.parent_process().join(), os._exit(1)), daemon=True).start()
"""


class BuildFailed(Exception):
    pass


def run(*command: str | Path) -> str:
    try:
        done = subprocess.run(command, capture_output=True, text=True, errors="replace", check=False)
    except OSError as error:
        raise BuildFailed(str(error)) from None
    if done.returncode:
        raise BuildFailed(done.stderr.strip() or f"{command[0]} exited with status {done.returncode}")
    return done.stdout


def compile_c(source: Path) -> Path:
    binary = source.with_suffix(".so")
    run(*COMPILER, "-I", sysconfig.get_path("include"), source, "-o", binary)
    return binary


def missing_tool() -> str:
    """Return why nothing can be compiled here, or an empty string."""
    if WANTED == "python":
        return "it was installed with MULTIRAFT_BUILD=python; in a clone, `make build` compiles it"
    if sys.implementation.name != "cpython" or sys.maxsize < 1 << 32:
        return "the compiled build needs a 64-bit CPython"
    if not Path(sysconfig.get_path("include"), "Python.h").exists():
        return "Python.h was missing at installation; it is in python3-dev or python3-devel"
    try:
        version("Cython")
        with tempfile.TemporaryDirectory() as scratch:
            Path(scratch, "probe.c").write_text("#include <Python.h>\n")
            compile_c(Path(scratch, "probe.c"))
    except PackageNotFoundError:
        return "Cython was missing at installation"
    except BuildFailed as error:
        return f"no working C compiler was found at installation: {summary(error)}"
    return ""


def source_of(pxd: Path) -> Path:
    return pxd.with_suffix(".pyx" if pxd.with_suffix(".pyx").exists() else ".py")


def directives_of(name: str) -> dict[str, object]:
    return {**DIRECTIVES, "auto_pickle": name.startswith(COPIED)}


@cache
def tools() -> str:
    compiler = ""
    with suppress(BuildFailed):
        compiler = run(*COMPILER, "--version")
    return f"{COMPILER} {compiler} {version('Cython')}"


def inputs_of(source: Path) -> list[Path]:
    """Return the source, its .pxd file and all that those cimport."""
    from Cython.Build.Dependencies import create_dependency_tree

    return sorted(map(Path, create_dependency_tree(quiet=True).all_dependencies(str(source))))


def change_times(source: Path) -> list[int]:
    return [each.stat().st_ctime_ns for each in inputs_of(source)]


def cached_binary(name: str, source: Path) -> Path:
    """Return where the cache keeps a module's binary. The file's name depends on all that goes into it."""
    contents = sorted(each.read_bytes() for each in inputs_of(source))
    key = hashlib.sha256(repr((tools(), directives_of(name), contents)).encode()).hexdigest()
    return CACHE / f"{name}-{key[:24]}{SUFFIX}"


def fill_cache(sources: dict[str, Path], jobs: int) -> dict[str, Path]:
    """Compile what the cache lacks, and return each module's binary in it."""
    from Cython.Build import cythonize

    def build(name: str) -> str:
        translating = translators.submit(
            cythonize,
            Extension(name, [str(sources[name])]),
            build_dir=scratch,
            compiler_directives=directives_of(name),
            quiet=True,
        )
        binary = compile_c(Path(translating.result()[0].sources[0]))
        # Not the contents: an edit may have been undone after Cython read it.
        if change_times(sources[name]) != changed[name]:
            raise BuildFailed(f"{name} was edited during the build")
        binary.replace(binaries[name])
        return name

    changed = {name: change_times(source) for name, source in sources.items()}
    binaries = {name: cached_binary(name, source) for name, source in sources.items()}
    missing = [name for name in sources if not binaries[name].exists()]
    missing.sort(key=lambda name: -sources[name].stat().st_size)  # small ones fill the end
    if not missing:
        return binaries
    show_progress(f"compiling {len(missing)} of {len(sources)} modules")
    with (
        tempfile.TemporaryDirectory(dir=CACHE) as scratch,
        ProcessPoolExecutor(
            jobs, multiprocessing.get_context("spawn"), exec, (END_WITH_PARENT, {})
        ) as translators,
        ThreadPoolExecutor(jobs) as builders,
    ):
        for done, name in enumerate(builders.map(build, missing), 1):
            show_progress(f"[{done}/{len(missing)}] compiled {name}")
    return binaries


def remove_binaries(target: Path) -> None:
    for each in target.glob(f"*{SUFFIX}"):
        each.unlink()


def summary(error: Exception) -> str:
    """Return the first error of a compiler's output as one short line, without directories or colours."""
    text = str(error) if isinstance(error, BuildFailed) else f"{type(error).__name__}: {error}"
    lines = re.sub(r"\x1b\[[\d;]*[mK]", "", text).splitlines()
    line = next((each for each in lines if "error:" in each.lower()), lines[0])
    return re.sub(r"^\S*/", "", line)[:200]


def write_to_terminal(text: str) -> None:
    """pip hides the output of a build that succeeds."""
    if not sys.stderr.isatty():
        with suppress(OSError), open("/dev/tty", "w") as terminal:
            terminal.write(text)


def announce(text: str) -> None:
    print(text, file=sys.stderr)
    write_to_terminal(f"\n{text}\n")


def show_progress(text: str) -> None:
    print(text, flush=True)
    write_to_terminal(f"\r\x1b[K  {text}  ")


class BuildBinaries(build_ext):
    def run(self) -> None:
        if WANTED not in ("", "python", "compiled"):
            sys.exit(f"MULTIRAFT_BUILD must be 'compiled' or 'python', not {WANTED!r}")
        target = Path("." if self.inplace or self.editable_mode else self.build_lib, "multiraft/_binaries")
        target.mkdir(parents=True, exist_ok=True)
        # Removed first and written last, so that an interrupted build is never loaded.
        manifest = target / f"manifest{SUFFIX}.txt"
        manifest.unlink(missing_ok=True)
        remove_binaries(target)  # overwriting would crash a process that has one mapped
        if not (reason := missing_tool()):
            try:
                text = self.build_all(target)
            except Exception as error:  # Cython's own failures have no common class
                print(error, file=sys.stderr)
                reason = f"compiling failed at installation: {summary(error)}"
                remove_binaries(target)
        if reason:
            if WANTED == "compiled":
                sys.exit(f"multiraft cannot be compiled: {reason}")
            if WANTED != "python":
                announce(f"multiraft will run as pure Python, which is slower: {reason}")
            text = f"# {reason}"
        manifest.with_suffix(".new").write_text(text, "utf-8")
        manifest.with_suffix(".new").replace(manifest)

    def build_all(self, target: Path) -> str:
        """Return the text of the manifest."""
        modules = [Path(each) for each in glob("multiraft/**/*.pxd", recursive=True)]  # follows the links
        sources = sorted({path for pxd in modules for path in (pxd, pxd.with_suffix(".py"), source_of(pxd))})
        lines = [f"{path.relative_to('multiraft')} {zlib.crc32(path.read_bytes())}\n" for path in sources]
        named = {".".join(pxd.with_suffix("").parts): source_of(pxd) for pxd in modules}
        jobs = int(self.parallel or min(os.cpu_count() or 1, 8))
        CACHE.mkdir(parents=True, exist_ok=True)
        for name, binary in fill_cache(named, jobs).items():
            shutil.copy(binary, target / (name + SUFFIX))
        return "".join(lines)

    def get_outputs(self) -> list[str]:
        return []

    def get_output_mapping(self) -> dict[str, str]:
        return {}


if __name__ == "__main__":
    # The placeholder makes setuptools run build_ext, and tag the wheel with its platform.
    setup(ext_modules=[Extension("multiraft._binaries", [])], cmdclass={"build_ext": BuildBinaries})
