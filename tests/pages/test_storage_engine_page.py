"""The commands and programs of docs/storage-engine.md and docs/sql.md run as they stand."""

import re
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest

from multiraft.cli.ports import free_ports

DOCS = Path(__file__).parents[2] / "docs"
PAGE = (DOCS / "storage-engine.md").read_text(encoding="utf-8")
PROGRAM = re.compile(r"```python\n(.*?)```", re.DOTALL)

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def beside_the_example(tmp_path, monkeypatch):
    (tmp_path / "shelf.py").write_text(PROGRAM.findall(PAGE)[0])
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(DOCS.parent))


def python(*arguments):
    return subprocess.check_output([sys.executable, *arguments], text=True, timeout=200).splitlines()


@contextmanager
def running(line):
    with subprocess.Popen([sys.executable, "-m", *line.split()]) as host:
        try:
            yield
        finally:
            host.kill()


def test_serve_connect_back_up_and_restore():
    ports = dict(zip(("7001", "7002", "8001", "8002"), free_ports(4), strict=True))
    page = re.sub(r":([78]00[12])\b", lambda found: f":{ports[found[1]]}", PAGE)
    serve, backup, restore = re.findall(r"^multiraft (?:serve|backup) .*", page, re.MULTILINE)
    client = PROGRAM.findall(page)[1]
    printed = re.findall(r"  # (.*)", client)
    with running(serve):
        assert python("-c", client) == printed
        python("-m", *backup.split())
    reader = re.sub(r".*propose.*\n", "", client).replace(f":{ports['8001']}", f":{ports['8002']}")
    with running(restore):
        assert python("-c", reader) == printed


def test_sql_per_tenant(tmp_path):
    listen, http = free_ports(2)
    page = (
        (DOCS / "sql.md")
        .read_text(encoding="utf-8")
        .replace(":7001", f":{listen}")
        .replace(":8001", f":{http}")
    )
    tenant, restore, machine, client = PROGRAM.findall(page)
    tenants, backup, shop = re.findall(r"^multiraft .*", page, re.MULTILINE)
    with running(tenants):
        for _ in range(2):
            assert python("-c", tenant) == re.findall(r"  # (.*)", tenant)
        python("-m", *backup.split())
        assert python("-c", restore) == re.findall(r"  # (.*)", restore)
    (tmp_path / "shop.py").write_text(machine)
    with running(shop):
        for _ in range(2):
            assert python("-c", client) == re.findall(r"  # (.*)", client)


def test_the_keyed_receipts_are_quoted_from_the_example():
    example = (DOCS / "examples" / "ordered.py").read_text(encoding="utf-8").splitlines()
    excerpt = PROGRAM.findall(PAGE)[2]
    assert "def find_keyed_receipt" in excerpt
    assert [line for line in excerpt.splitlines() if line not in example] == []


@pytest.mark.release
def test_the_fault_test_passes():
    python("-c", PROGRAM.findall(PAGE)[3] + "test_no_acknowledged_write_is_lost()")
