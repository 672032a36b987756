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
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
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
COPIED = ("multiraft.raft.", "multiraft.messages", "multiraft.ranges.machine.keyspace")
# Errors since GCC 14. Older compilers must refuse the same code, or it would pass CI.
C_ERRORS = ("incompatible-pointer-types", "int-conversion", "implicit-function-declaration", "implicit-int")
COMPILER = [
    *shlex.split(os.environ.get("CC") or "cc"),
    *(["-bundle", "-undefined", "dynamic_lookup"] if sys.platform == "darwin" else ["-shared", "-fno-plt"]),
    *("-O1", "-fPIC", "-fwrapv", "-pthread", "-DNDEBUG"),
    *(f"-Werror={each}" for each in C_ERRORS),
    *shlex.split(f"{os.environ.get('ARCHFLAGS', '')} {os.environ.get('CFLAGS', '')}"),
]


class BuildFailed(Exception):
    pass


def run(*command: str | Path) -> None:
    try:
        done = subprocess.run(command, capture_output=True, text=True, errors="replace", check=False)
    except OSError as error:
        raise BuildFailed(str(error)) from None
    if done.returncode:
        raise BuildFailed(done.stderr.strip() or f"{command[0]} exited with status {done.returncode}")


def compile_c(source: Path) -> Path:
    binary = source.with_suffix(".so")
    run(*COMPILER, "-I", sysconfig.get_path("include"), source, "-o", binary)
    return binary


def missing_tool() -> str:
    """Return why nothing can be compiled here, or an empty string."""
    if WANTED == "python":
        return "MULTIRAFT_BUILD=python was set at installation"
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


def translate(sources: dict[str, Path], scratch: str, jobs: int) -> dict[str, Path]:
    """Return the C file of each module."""
    from Cython.Build import cythonize

    copied = {name for name in sources if name.startswith(COPIED)}
    return {
        made.name: Path(made.sources[0])
        for names in (copied, sources.keys() - copied)
        for made in cythonize(
            [Extension(name, [str(sources[name])]) for name in sorted(names)],
            build_dir=scratch,
            compiler_directives={**DIRECTIVES, "auto_pickle": names is copied},
            nthreads=jobs if jobs > 1 and multiprocessing.get_start_method() == "fork" else 0,
            quiet=True,
        )
    }


def build_module(name: str, c_file: Path, target: Path) -> None:
    code = re.sub(r"(?ms)^ */\*.*?\*/", "", c_file.read_text("utf-8"))  # comments hold paths
    key = hashlib.sha256(f"{COMPILER}{code}".encode()).hexdigest()
    cached = CACHE / f"{name}-{key[:24]}{SUFFIX}"
    if not cached.exists():
        print(f"compiling {name}", flush=True)
        compile_c(c_file).replace(cached)
    shutil.copy(cached, target / (name + SUFFIX))


def remove_binaries(target: Path) -> None:
    for each in target.glob(f"*{SUFFIX}"):
        each.unlink()


def summary(error: Exception) -> str:
    """Return the first error of a compiler's output as one short line, without directories or colours."""
    text = str(error) if isinstance(error, BuildFailed) else f"{type(error).__name__}: {error}"
    lines = re.sub(r"\x1b\[[\d;]*[mK]", "", text).splitlines()
    line = next((each for each in lines if "error:" in each.lower()), lines[0])
    return re.sub(r"^\S*/", "", line)[:200]


def announce(text: str) -> None:
    print(text, file=sys.stderr)
    if not sys.stderr.isatty():  # pip hides the output of a build that succeeds
        with suppress(OSError), open("/dev/tty", "w") as terminal:
            print(f"\n{text}", file=terminal)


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
        with tempfile.TemporaryDirectory(dir=CACHE) as scratch, ThreadPoolExecutor(jobs) as pool:
            c_files = translate(named, scratch, jobs)
            largest_first = sorted(c_files, key=lambda name: -c_files[name].stat().st_size)
            list(pool.map(lambda name: build_module(name, c_files[name], target), largest_first))
        return "".join(lines)

    def get_outputs(self) -> list[str]:
        return []

    def get_output_mapping(self) -> dict[str, str]:
        return {}


if __name__ == "__main__":
    # The placeholder makes setuptools run build_ext, and tag the wheel with its platform.
    setup(ext_modules=[Extension("multiraft._binaries", [])], cmdclass={"build_ext": BuildBinaries})
