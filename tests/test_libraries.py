"""Libraries whose internals multiraft uses have an upper bound, and are checked at import."""

import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]


def test_a_library_whose_internals_are_used_has_an_upper_bound():
    sources = (
        path for folder in ("multiraft", "storage", "transport") for path in (ROOT / folder).rglob("*.py")
    )
    used = {
        name for path in sources for name in re.findall(r'require_internals\(\s*"(.+?)"', path.read_text())
    }
    declared = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]
    assert "hypercorn" in used
    assert used <= {re.match(r"[\w-]+", each)[0] for each in declared if "<" in each}


@pytest.mark.slow
def test_a_library_with_other_internals_fails_the_import():
    program = (
        "from hypercorn.trio.tcp_server import TCPServer as S; del S._read_data; import multiraft.kv.serve"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert re.search("ImportError: multiraft does not work with hypercorn .* no _read_data", done.stderr)
