"""Replicas that diverged under release 0ee34067, where each host ran its own version of a function."""

import json

import httpx
import pytest

from multiraft import sync
from multiraft.cli.main import run
from multiraft.ranges import function
from tests.formats.test_rolling import Hosts, eventually, source  # noqa: F401 - a fixture

pytestmark = pytest.mark.slow

SHOP = """
import os
from multiraft.ranges import function

@function("deposit")
def deposit(item, fees):
    item.value = b"%d" % (100 - fees[int(os.environ["VERSION"])])
"""


class Shops(Hosts):
    def start(self, n, old=""):
        self.start_release(n, old, "--groups", 3, "--functions", "shop", VERSION=str(n))

    def values(self, key):
        return [httpx.get(f"http://{each}/kv/{key}", timeout=60).text for each in self.http[:3]]


@pytest.fixture
def hosts(tmp_path):
    (tmp_path / "shop.py").write_text(SHOP)
    hosts = Shops(tmp_path)
    yield hosts
    hosts.close()


@pytest.mark.parametrize("release", ["0ee34067"])
@pytest.mark.release
def test_the_check_finds_and_repairs_them_after_the_upgrade(hosts, source, capsys):  # noqa: F811
    def cli(*words):
        return run([*words, "--host", hosts.http[0]]), "".join(capsys.readouterr())

    for n in range(3):
        hosts.start(n, source)
    hosts.wait_ready()
    deposit = function("deposit")(lambda *_: None)
    with sync.connect([hosts.http[0]]) as db, sync.timeout(90), hosts.client(0) as client:
        db.retain_changes(b"", None, 3600)
        for key in "0zé":
            client.sadd(key + "set", *"abcdefgh")
            client.spop(key + "set", 3)
            client.zadd(key + "scores", dict.fromkeys("abcdefgh", 1))
            client.set(key + "brief", 1, px=1)
        db.call(deposit, b"0-one-differs", [1, 0, 0])
        db.call(deposit, b"z-all-differ", [1, 2, 3])
    assert hosts.values("0-one-differs") + hosts.values("z-all-differ") == [
        "99",
        "100",
        "100",
        "99",
        "98",
        "97",
    ]
    for host in hosts.all[:3]:
        host.stop()
    for n in range(3):
        hosts.start(n)
    hosts.wait_ready()

    eventually(lambda: "not checked" not in cli("check", "--no-repair")[1])
    groups = json.loads(cli("check", "--no-repair", "--json")[1])["groups"]
    assert [each["keys"] for each in groups] == [["0-one-differs"], ["z-all-differ"], []]
    eventually(lambda: "the replicas of 2 groups differ" in cli("status")[1])
    eventually(lambda: "multiraft_groups_inconsistent 2" in httpx.get(f"http://{hosts.http[1]}/metrics").text)
    status, text = cli("check", "--timeout", "90")
    assert status == 1
    assert text.endswith("3 groups: 1 consistent, 2 differed, 1 repaired\n")
    assert hosts.values("0-one-differs") + hosts.values("z-all-differ") == ["100"] * 3 + ["99", "98", "97"]
    assert cli("check", "--keep", hosts.http[1])[0] == 2
    assert cli("check", "--keep", hosts.all[1].address, "--timeout", "90")[1].endswith(
        "1 differed, 1 repaired\n"
    )
    assert hosts.values("z-all-differ") == ["98"] * 3
    assert len([*hosts.folder.glob("data*/diverged/**/*.snap")]) == 3
    eventually(lambda: cli("check")[0] == cli("status")[0] == 0)
