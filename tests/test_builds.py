"""Building, choosing and naming the compiled and the pure Python build."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from multiraft.compiled import BUILD
from tests.sim.cluster import simulate
from tests.sim.fleet import simulate_fleet
from tests.sim.fleet_database import simulate_database

pytestmark = pytest.mark.slow
ROOT = Path(__file__).parents[1]
PROBE = "from multiraft import compiled, sample; print(sample.answer(), compiled.BUILD)"


def python(where, *arguments, **variables):
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("MULTIRAFT_BUILD")}
    env = inherited | {"PYTHONDONTWRITEBYTECODE": "1", "CFLAGS": "-O0"} | variables
    done = subprocess.run(
        [sys.executable, *arguments],
        cwd=where,
        env=env,
        capture_output=True,
        text=True,
        start_new_session=True,
    )
    return done.stdout + done.stderr + ("FAILED" if done.returncode else "")


def build(where, **variables):
    return python(where, "setup.py", "build_ext", "--inplace", **variables)


@pytest.fixture
def project(tmp_path):
    """The real build script and loader, with one small module."""
    (tmp_path / "multiraft").mkdir()
    for name in ("setup.py", "multiraft/__init__.py", "multiraft/compiled.py"):
        shutil.copy(ROOT / name, tmp_path / name)
    (tmp_path / "multiraft/sample.py").write_text("def answer():\n    return 1\n")
    (tmp_path / "multiraft/sample.pxd").write_text("cpdef int answer()\n")
    return tmp_path


@pytest.mark.compiled
@pytest.mark.build_script
def test_an_edited_source_never_runs_as_a_stale_binary(project):
    assert "compiled multiraft.sample" in build(project)
    assert "compiled multiraft.sample" not in build(project)
    assert python(project, "-c", PROBE) == "1 compiled\n"
    assert python(project, "-c", PROBE, MULTIRAFT_BUILD="python").startswith("1 pure Python")

    source = project / "multiraft/sample.py"
    before = source.stat()
    source.write_text("def answer():\n    return 2\n")
    os.utime(source, ns=(before.st_atime_ns, before.st_mtime_ns))
    assert python(project, "-c", PROBE).startswith("2 pure Python: multiraft/sample.py")
    assert "ImportError" in python(project, "-c", PROBE, MULTIRAFT_BUILD="compiled")
    build(project)
    assert python(project, "-c", PROBE) == "2 compiled\n"

    source.with_suffix(".pxd").write_text("cpdef int question()\n")
    assert python(project, "-c", PROBE).startswith("2 pure Python: multiraft/sample.pxd")
    assert "FAILED" not in build(project)
    assert python(project, "-c", PROBE).startswith("2 pure Python: compiling failed")


@pytest.mark.compiled
@pytest.mark.build_script
def test_only_what_an_edit_affects_is_compiled_again(project):
    (project / "multiraft/base.py").write_text("")
    (project / "multiraft/base.pxd").write_text("cdef enum:\n    VALUE = 1\n")
    (project / "multiraft/sample.pyx").write_text(
        "from multiraft.base cimport VALUE\ncpdef int answer():\n    return VALUE\n"
    )
    assert "[2/2]" in build(project)
    (project / "multiraft/base.py").write_text("edited = True\n")
    assert "[1/1] compiled multiraft.base" in build(project)
    (project / "multiraft/base.pxd").write_text("cdef enum:\n    VALUE = 2\n")
    build(project)
    assert python(project, "-c", PROBE) == "2 compiled\n"


@pytest.mark.compiled
@pytest.mark.build_script
def test_a_source_that_is_touched_during_the_build_is_not_cached(project):
    """An edit may have been undone after Cython read it."""
    compiler = project / "cc"
    compiler.write_text(
        '#!/bin/sh\ncase "$*" in *sample.c*) touch multiraft/sample.py ;; esac\nexec cc "$@"\n'
    )
    compiler.chmod(0o755)
    assert "edited during the build" in build(project, CC=str(compiler))
    assert [*(project / "build/cache").iterdir()] == []


@pytest.mark.compiled
@pytest.mark.build_script
def test_an_incompatible_pointer_fails_every_compiler_and_the_build_falls_back(project):
    (project / "multiraft/sample.pyx").write_text(
        'cdef extern from "stdlib.h":\n    int atoi(double *)\n'
        "cpdef int answer():\n    cdef double zero = 0\n    return atoi(&zero)\n"
    )
    assert "FAILED" in build(project, MULTIRAFT_BUILD="compiled")
    assert "FAILED" not in build(project)
    (said,) = python(project, "-c", PROBE).splitlines()
    assert said.startswith("1 pure Python: compiling failed at installation: sample.c:")
    assert "incompatible pointer" in said


@pytest.mark.compiled
@pytest.mark.build_script
def test_without_a_compiler_the_build_falls_back_and_says_so(project):
    missing = str(project / "no-compiler")
    said = build(project, CC=missing)
    assert "will run as pure Python" in said
    assert "FAILED" not in said
    assert python(project, "-c", PROBE).startswith("1 pure Python: no working C compiler")
    assert "FAILED" in build(project, CC=missing, MULTIRAFT_BUILD="compiled")


def test_version_names_the_build():
    wanted = os.environ.get("MULTIRAFT_BUILD", "")
    assert python(ROOT, "-m", "multiraft", "--version", MULTIRAFT_BUILD=wanted).endswith(f" ({BUILD})\n")


@pytest.mark.compiled
def test_both_builds_simulate_the_same_history():
    seeds = {simulate: range(4), simulate_fleet: [0], simulate_database: [0]}
    calls = [(run, seed) for run in seeds for seed in seeds[run]]
    program = "\n".join(
        f"from {run.__module__} import {run.__name__} as run; print(run({seed}))" for run, seed in calls
    )
    plain = python(ROOT, "-c", program, MULTIRAFT_BUILD="python")
    assert not plain.endswith("FAILED"), plain
    assert plain.count("digest=") == len(calls), plain
    assert plain.splitlines()[: len(calls)] == [str(run(seed)) for run, seed in calls]
