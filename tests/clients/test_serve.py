"""`multiraft serve --functions` in a process of its own, and clients as applications run them."""

import re
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import httpx
import pytest
import trustme

from multiraft import ConfigError, sync
from multiraft.cli.ports import free_ports
from multiraft.kv.types import keys
from multiraft.ranges import AccessDenied, UnknownFunction
from multiraft.remote import wire
from multiraft.runtime.rocksdb import require_rocksdb
from tests.ranges.hosts import add, push
from tests.transport.certificates import make_files

pytestmark = pytest.mark.slow
ROOT = Path(__file__).parents[2]
TOKEN = "sixteen-characters"


@contextmanager
def served(folder, settings):
    require_rocksdb()
    listen, http = (f"127.0.0.1:{port}" for port in free_ports(2))
    path = folder / "host.toml"
    path.write_text(
        f'listen = "{listen}"\nhttp = "{http}"\ndata_dir = "{folder}/data"\n'
        f'[kv]\nfunctions = ["tests.ranges.hosts"]\n{settings}'
    )
    with subprocess.Popen([sys.executable, "-m", "multiraft", "serve", "--config", path], cwd=ROOT) as host:
        try:
            yield http
        finally:
            host.kill()


@pytest.mark.smoke
def test_token_and_tls(tmp_path):
    tls = make_files(tmp_path / "tls", trustme.CA())
    (tmp_path / "token").write_text(TOKEN)
    settings = f'http_token = "{TOKEN}"\n[http_tls]\ncert = "{tls.cert}"\nkey = "{tls.key}"\nca = "{tls.ca}"'
    with served(tmp_path, settings) as http:
        with sync.connect([http], tls=tls, token_file=tmp_path / "token") as db:
            assert db.call(add, b"a", 1) == 1
            assert db.batch([(push, b"%d" % n, bytes(1 << 19)) for n in range(12)]) == [1] * 12
            with pytest.raises(UnknownFunction):
                db.call(keys.delete, b"a")
        for token in (None, TOKEN.upper()):
            with pytest.raises(AccessDenied, match="http_token"), sync.connect([http], tls=tls, token=token):
                pass
        stranger = make_files(tmp_path / "other", trustme.CA())
        with pytest.raises(ConfigError, match="TLS"), sync.connect([http], tls=stranger, token=TOKEN):
            pass


FORK_AND_EXIT = """
import contextlib, os
stack = contextlib.ExitStack()
db = stack.enter_context(sync.connect(["127.0.0.1:8001"]))
if os.fork() == 0:
    try:
        db.get(b"final")
    except RuntimeError:
        with sync.connect(["127.0.0.1:8001"]) as own:
            print(own.get(b"final"))
else:
    os.wait()
"""


GEVENT = """
from gevent import monkey, pool, spawn
monkey.patch_all()
import sys
from multiraft import sync
with sync.connect([sys.argv[1].replace("127.0.0.1", "localhost")]) as db:
    waiting = spawn(db.wait, [db.watch(b"g49")])
    pool.Pool().map(lambda n: db.transact(lambda tx: tx.put(b"g%d" % n, tx.get(b"final"))), range(50))
    waiting.get()
    print(db.count())
"""


def test_the_documented_client_and_the_rules_for_browsers(tmp_path):
    example = re.search(r"```python\n(.*?)```", (ROOT / "docs/clients.md").read_text(), re.DOTALL)[1]
    with served(tmp_path, "") as http, httpx.Client(base_url=f"http://{http}", trust_env=False) as web:
        program = re.sub(r"127.0.0.1:800\d", http, example + FORK_AND_EXIT)
        output = subprocess.check_output([sys.executable, "-uc", program], text=True, timeout=60)
        assert output == "[(b'final', b'hello')]\nb'hello'\n"
        assert subprocess.check_output([sys.executable, "-c", GEVENT, http], timeout=60) == b"51\n"
        for status, headers in [
            (415, {"Content-Type": "text/plain"}),
            (403, {"Content-Type": wire.MEDIA_TYPE, "Host": "rebound.example"}),
        ]:
            assert web.post(wire.PATH, content=b"\x81\x65clear", headers=headers).status_code == status
        assert web.get("/kv/final").content == b"hello"


@pytest.mark.parametrize(
    ("module", "source", "message"),
    [
        ("app_missing", None, "No module named"),
        ("app_file.py", None, "without .py"),
        ("app_broken", "1 / 0", "ZeroDivisionError"),
        ("app_empty", "", "no @function"),
        (
            "app_clash",
            "from multiraft.ranges import function\nf, g = map(function('f'), (id, id))",
            "two functions",
        ),
    ],
)
def test_a_bad_module_is_reported_before_anything_is_written(tmp_path, module, source, message):
    if source is not None:
        (tmp_path / f"{module}.py").write_text(source)
    command = f"-m multiraft serve --listen 127.0.0.1:0 --http 127.0.0.1:0 --data-dir d --functions {module}"
    done = subprocess.run(
        [sys.executable, *command.split()], cwd=tmp_path, capture_output=True, text=True, timeout=60
    )
    assert done.returncode != 0
    assert message in done.stderr
    assert "Traceback" not in done.stderr
    assert not (tmp_path / "d").exists()
