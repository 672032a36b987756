"""`bench --connect` and `--served`: load through the client, on real processes."""

import json
import os
import signal
from collections import Counter
from contextlib import contextmanager
from functools import partial

import httpx
import pytest
import trustme

from multiraft import sync
from multiraft.cli.lab.connected import choose_keyspace
from multiraft.cli.lab.report import read_report
from multiraft.cli.ports import free_ports
from multiraft.ranges import connect
from tests.cli.benchmarks import bench_until
from tests.cli.helpers import assert_one_clear_line, multiraft
from tests.processes.forked import Command
from tests.processes.launcher import serve_hosts
from tests.processes.test_load_lab import charts_of
from tests.served.hosts import TALLY, start_all, until
from tests.transport.certificates import make_files

pytestmark = pytest.mark.slow
OURS = "tests.processes.workloads"
SHORT = ("--warmup", 0, "--seconds", 0.5, "--inflight", 8)
DATA = {b"\0first": b"1", b"multiraft-bench": b"2", b"user:1": b"3", b"\xff\xff": b"4"}


@contextmanager
def database_with_data(folder, count):
    with serve_hosts(folder, count) as hosts, sync.connect(start_all(hosts, "--groups", 4)) as db:
        db.put_many(DATA)
        yield hosts, db


def set_variables(variables):
    os.environ.update(variables)


def start_bench(folder, *options, **variables):
    arguments = "bench", "--json", "--warmup", 0, *options
    return Command(arguments, folder / "errors", partial(set_variables, variables), str(folder / "out"))


def test_built_in_loads_pass_their_checks_and_leave_the_data_as_it_was(tmp_path):
    with database_with_data(tmp_path, 1) as ((host,), db):
        for load in ("--mode put", "--mode transfer --clients 2", "--mode hot-key --clients 2", "--ycsb DEF"):
            options = "--connect", host.http, *load.split(), "--records", 50, *SHORT, "--json"
            result = multiraft("bench", *options, timeout_s=200)
            assert result.status == 0, result
            for found in result.last_object().get("sweep") or [result.last_object()]:
                assert found["operations"] > 0 == found["failed"]
                assert (found["hosts"], found["groups"], len(found["prefixes"])) == (1, 4, 4)
                assert min(found["prefixes"], key=len) in result.error
            assert dict(db.scan()) == DATA


async def test_no_prefix_begins_as_a_key_of_the_application_does(tmp_path):
    with serve_hosts(tmp_path, 1) as hosts:
        async with connect(start_all(hosts)) as db:
            await db.put_many({bytes([byte, 1]): b"" for byte in (0, 1, *b"uv", *range(0xF0, 0x100))})
            keyspace = await choose_keyspace(db, [b"a", b"u", b"user:5", b"w", b"\xf0"])
    plain = min(keyspace.prefixes, key=len)
    assert keyspace.prefixes == [b"0" + plain, plain, b"\xb3" + plain]


@pytest.mark.parametrize("load", ["--ycsb A --records 1000000", "--mode transfer"])
def test_ctrl_c_deletes_the_keys(tmp_path, load):
    """Also while the records are still being loaded."""
    with database_with_data(tmp_path, 1) as ((host,), db):
        command = start_bench(tmp_path, "--connect", host.http, *load.split(), "--seconds", 600)
        # Stale, as any other read waits for the locks of a saturated host, and may time out.
        until(lambda: len(db.scan_page(b"", None, stale=True).items) > 100)
        command.signal(signal.SIGINT)
        assert command.wait(200) == 130, command.said(5)
        assert dict(db.scan()) == DATA


def test_a_host_that_hangs_during_ctrl_c_applies_no_write_afterwards(tmp_path):
    with database_with_data(tmp_path, 3) as (hosts, db):
        addresses = ",".join(host.http for host in reversed(hosts))
        command = start_bench(tmp_path, "--connect", addresses, "--inflight", 64, "--seconds", 600)
        until(lambda: db.count() > 100)
        hosts[-1].pause()
        command.signal(signal.SIGINT)
        assert command.wait(200) == 130, command.said(5)
        hosts[-1].go_on()
        with sync.connect([hosts[-1].http], direct=False) as through:
            through.put_many(DATA)  # behind all that waited in its sockets
            assert dict(through.scan()) == DATA


def test_a_killed_host_and_the_workloads_own_count(tmp_path):
    """One address is enough for the metrics of all hosts, and `n` does not repeat in a later run."""
    journal, report = tmp_path / "journal", tmp_path / "report.html"
    with database_with_data(tmp_path, 3) as (hosts, _):
        options = "--workload", f"{OURS}:journalled", "--clients", 2, "--rate", "50,60", "--seconds", 3
        options += "--connect", hosts[0].http, "--max-failures", 0, "--report", report
        command = start_bench(tmp_path, *options, JOURNAL=str(journal), VICTIM=str(hosts[2].child.pid))
        assert command.wait(200) == 1, command.said(5)
    found = json.loads((tmp_path / "out").read_text())
    runs, calls = found["sweep"], [line.split() for line in journal.read_text().splitlines()]
    assert calls.pop(0) == ["setup"]
    assert len({n for n, _, _ in calls}) == len(calls)
    outcomes = Counter(outcome for _, outcome, _ in calls)
    assert sum(run["operations"] for run in runs) == outcomes.pop("ok")
    assert sum((Counter(run["failed_by_kind"]) for run in runs), Counter()) == outcomes
    slowest_ms = 1e3 * max(float(seconds) for _, outcome, seconds in calls if outcome == "ok")
    assert max(run["latency_ms"]["max"] for run in runs) >= slowest_ms >= 1500
    assert runs[0]["by_operation"].keys() == {"even"}
    assert runs[0]["host_names"] == sorted(host.listen for host in hosts)
    assert (found["highest_rate"], found["rates_not_met"]) == (None, [50, 60])
    assert "(at workloads.py:" in runs[0]["failure_examples"]["KeyError"]
    lost = [each["what"] for each in runs[1]["faults"] if each["host"] == hosts[2].listen]
    assert lost[-2:] == ["stopped answering", "still away"]
    assert any(hosts[2].listen in each for each in runs[1]["warnings"])
    assert "--max-failures is 0" in (tmp_path / "errors").read_text()
    charts = charts_of(report.read_text(encoding="utf-8"))
    assert {"Latency over load, ms", "Failures a second", "Groups led", "Memory, MiB"} <= charts.keys()


@pytest.mark.waits
@pytest.mark.timeout(400)
def test_a_cluster_that_goes_down_still_gets_its_results(tmp_path):
    with database_with_data(tmp_path, 1) as ((host,), db):
        (token := tmp_path / "token").write_text("t" * 16)
        options = "--rate", 100, "--seconds", 3, "--inflight", 8, "--token-file", token
        command = start_bench(tmp_path, "--connect", host.http, *options)
        until(lambda: db.count() > len(DATA))
        host.kill()
        assert command.wait(300) == 1, command.said(5)
    found, errors = json.loads((tmp_path / "out").read_text()), (tmp_path / "errors").read_text()
    assert found["failed"] == 8
    assert "the final check could not be made" in errors
    assert "keys of the load may remain" in errors
    assert f'multiraft delete --prefix "$prefix" --host {host.http} --token-file={token};' in errors


def test_a_wrong_address_token_or_kind_of_cluster_is_one_clear_line(tmp_path):
    token, wrong = tmp_path / "token", tmp_path / "wrong"
    token.write_text("t" * 16)
    wrong.write_text("w" * 16)
    certificates = make_files(tmp_path / "tls", trustme.CA())
    tls = "--cert", certificates.cert, "--key", certificates.key, "--ca", certificates.ca
    (config := tmp_path / "host.toml").write_text(
        f"[kv]\nhttp_token_file = '{token}'\n[http_tls]\n"
        + "".join(f"{name} = '{getattr(certificates, name)}'\n" for name in ("cert", "key", "ca"))
    )
    nobody = f"127.0.0.1:{free_ports(1)[0]}"
    with serve_hosts(tmp_path, 3) as (guarded, machines, other):
        guarded.start("--config", config)
        start_all([machines], *TALLY)
        start_all([other])
        secure = "--connect", f"{nobody},{guarded.http}", *tls
        until(lambda: multiraft("put", "k", "v", "--host", guarded.http, *tls, "--token-file", token).out)
        for options, words in (
            (("--connect", nobody), "cannot connect"),
            (("--connect", other.listen), "http address"),
            (("--connect", guarded.http), "requires HTTPS"),
            ((*secure, "--token-file", wrong), "--token-file"),
            (("--connect", machines.http), "--workload"),
            (("--connect", f"{other.http},{machines.http}"), "different clusters"),
        ):
            assert_one_clear_line(multiraft("bench", *options), words, status=1)
        result = multiraft("bench", *secure, "--token-file", token, *SHORT, "--json")
        assert result.status == 0, result
        assert f"cannot connect to {nobody}" in result.error
        assert result.last_object()["rss_mib_per_host"][0] > 10


def test_a_run_goes_on_without_metrics(tmp_path):
    report = tmp_path / "report.html"
    with serve_hosts(tmp_path, 1) as (host,):
        host.first = hide_metrics
        options = "--workload", f"{OURS}:blocking", *SHORT, "--report", report
        result = multiraft("bench", "--connect", start_all([host])[0], *options)
        assert httpx.get(f"{host.url}/metrics").is_error
    assert result.status == 0, result
    for text in (result.out, report.read_text(encoding="utf-8")):
        assert "metrics of 1 of 1 hosts could not be read" in text
        assert "load generator was the limit" in text


def hide_metrics():
    from multiraft.admin.front import Front

    answer = Front.__call__
    Front.__call__ = lambda front, scope, *more: answer(
        front, scope | {"path": "/hidden"} if scope.get("path") == "/metrics" else scope, *more
    )


def test_served_hosts_are_aged_killed_and_compared(tmp_path):
    old, new = tmp_path / "old.html", tmp_path / "new.html"
    assert multiraft("bench", "--hosts", 1, "--groups", 6, *SHORT, "--report", old).status == 0
    options = "--groups", 6, "--age", 100, "--rate", 100, "--warmup", 0, "--kill-at", 0.2, "--away", 1.5
    options += "--clients", 2, "--seconds", 2, "--report", new, "--compare", old
    result = multiraft("bench", "--served", *options, "--json", timeout_s=200)
    assert result.status == 0, result
    assert [event["what"] for event in result.last_object()["faults"]] == ["killed", "back"]
    assert "target was none, and is served" in new.read_text(encoding="utf-8")
    leaders = read_report(str(new))["points"][0]["runs"][0]["metrics"]["leaders"]
    assert None in [value for _, value in leaders["host 3"]]


@pytest.mark.parametrize(
    ("options", "names"),
    [
        ("--machines docs.examples.load_machine:Counters --workload docs.examples.load_machine:call", "read"),
        ("--machines multiraft.sqlite:Tenants --workload docs.examples.load_tenants:call", "list"),
        ("--ycsb A --records 100 --age 100", "update"),
        (f"--workload {OURS}:call_double --age 100", None),
    ],
)
def test_served_loads(options, names):
    def is_enough(found):
        return found["operations"] and (names is None or names in found["by_operation"])

    load = "--served", "--hosts", 1, "--groups", 4, "--warmup", 0, "--inflight", 8, *options.split()
    assert bench_until(is_enough, *load, seconds=2).last_object()["failed"] == 0
