"""`/metrics`, its page, the rules and the dashboard: checked by Prometheus' own tools, and by Prometheus."""

from __future__ import annotations

import json
import re
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

import httpx
import pytest
import trio
from prometheus_client.parser import text_string_to_metric_families

from multiraft import Member
from multiraft.admin.metrics import DURATIONS, LAG, NUMBERS, PROCESS_UP
from multiraft.cli.ports import free_ports
from tests.admin.hosts import GROUP, config, make_group, served, three
from tests.api.programs import change
from tests.processes.serving import serving
from tests.security.credentials import Secret

DOCS = Path(__file__).parents[2] / "docs"
MONITORING = DOCS / "monitoring"

needs_prometheus = pytest.mark.skipif(
    shutil.which("prometheus") is None or shutil.which("promtool") is None,
    reason="prometheus and promtool are not installed (Debian's package prometheus)",
)


def table() -> str:
    """Every metric, as a table of docs/metrics.md."""
    rows = [(spec.name, spec.kind, spec.label, spec.about) for spec in NUMBERS]
    rows += [(name, "histogram", "", about) for name, about, _ in DURATIONS]
    rows.append((LAG[0], "gauge histogram", "", LAG[1]))
    rows.append((PROCESS_UP[0], "gauge", "process", PROCESS_UP[1]))
    rows.append(("info", "gauge", "version", "Always 1. The label is the release that the host runs."))
    lines = ["| metric | type | label | meaning |", "|---|---|---|---|"]
    lines += [f"| `multiraft_{name}` | {kind} | {label} | {about} |" for name, kind, label, about in rows]
    return "\n".join(lines)


def test_the_page_has_every_metric() -> None:
    assert table() in (DOCS / "metrics.md").read_text()
    assert "`multiraft_info`" in table()


async def test_what_happens_is_counted(tmp_path: Path) -> None:
    """A few dozen series, whatever the number of groups; nothing of them needs credentials."""
    async with three(tmp_path) as hosts:
        await make_group(hosts)
        a = hosts[0]
        for number in range(5):
            await a.host.group(GROUP).propose(change(alice=number))
            await a.host.group(GROUP).read_barrier()
        few = await series(a.client)
        assert few["multiraft_groups", ""] == 1
        assert few["multiraft_hosts", ""] == 3
        assert few["multiraft_applied_entries_total", ""] >= 5
        assert few["multiraft_write_seconds_count", ""] == 5
        assert few["multiraft_read_seconds_count", ""] == 5
        assert 0 < few["multiraft_write_seconds_sum", ""] < 60
        assert few["multiraft_sync_seconds_count", ""] > 0
        assert few["multiraft_sent_frames_total", "bulk"] > 0
        await a.host.create_groups({100 + n: [Member(1, a.host.address)] for n in range(50)})
        assert len(await series(a.client)) == len(few)


async def series(client: httpx.AsyncClient) -> dict[tuple[str, str], float]:
    """Every series of a host, by name and lane; bounds of buckets apart."""
    answer = await client.get("/metrics")
    assert answer.status_code == 200
    return {
        (f"{sample.name}{sample.labels.get('le', '')}", sample.labels.get("lane", "")): sample.value
        for family in text_string_to_metric_families(answer.text)
        for sample in family.samples
    }


@needs_prometheus
async def test_promtool_finds_nothing(tmp_path: Path) -> None:
    async with served(config(tmp_path)) as each:
        page = (await each.client.get("/metrics")).content
    for command, given in ((["metrics"], page), (["rules", str(MONITORING / "alerts.yml")], b"")):
        done = await trio.run_process(
            ["promtool", "check", *command],
            stdin=given,
            check=False,
            capture_stdout=True,
            capture_stderr=True,
        )
        assert done.returncode == 0, done.stderr + done.stdout


@pytest.mark.waits
@needs_prometheus
@pytest.mark.slow
@pytest.mark.release
async def test_prometheus_calls_somebody_when_a_host_dies(tmp_path: Path) -> None:
    """A real one scrapes three hosts by the shipped files; only its clock runs faster."""
    secret = Secret(tmp_path)
    (tmp_path / "multiraft.token").write_text(secret.tokens["metrics"])
    (tmp_path / "multiraft.pem").write_text(secret.ca)
    async with serving(tmp_path, f"secret_file={secret.path}", "insecure=true") as cluster:
        targets = [host.url.removeprefix("http://") for host in cluster.hosts]
        async with prometheus(tmp_path, targets) as client:
            await until(client, 'sum(up{job="multiraft"})', 3)
            await until(client, "max(multiraft_groups_at_risk)", 0)
            for expression in expressions():
                await query(client, expression)
            cluster.hosts[2].kill()
            await until(client, 'count(ALERTS{alertname="MultiraftAtRisk", alertstate="firing"})', 1)
            await until(client, 'count(ALERTS{alertname="MultiraftHostDown", alertstate="firing"})', 1)


def expressions() -> list[str]:
    """What the dashboard shows."""
    panels = json.loads((MONITORING / "dashboard.json").read_text())["panels"]
    found = [target["expr"] for panel in panels for target in panel["targets"]]
    assert len(found) > 10
    return found


@asynccontextmanager
async def prometheus(folder: Path, targets: list[str]) -> AsyncIterator[httpx.AsyncClient]:
    rules = re.sub(r"for: \w+", "for: 1s", (MONITORING / "alerts.yml").read_text())
    (folder / "alerts.yml").write_text(rules)
    shipped = (MONITORING / "prometheus.yml").read_text()
    wanted = re.sub(r"targets: .*", f"targets: {json.dumps(targets)}", shipped)
    wanted = wanted.replace("scrape_interval: 15s", "scrape_interval: 1s\n  evaluation_interval: 1s")
    (folder / "prometheus.yml").write_text(wanted)
    (port,) = free_ports(1)
    command = [
        "prometheus",
        f"--config.file={folder / 'prometheus.yml'}",
        f"--storage.tsdb.path={folder / 'tsdb'}",
        f"--web.listen-address=127.0.0.1:{port}",
    ]
    with (folder / "prometheus.log").open("wb") as log:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(trio.run_process, command, stderr=log))
            async with httpx.AsyncClient(
                base_url=f"http://127.0.0.1:{port}", trust_env=False, verify=False
            ) as client:
                yield client
            nursery.cancel_scope.cancel()


async def query(client: httpx.AsyncClient, expression: str) -> list[Any]:
    answer = await client.get("/api/v1/query", params={"query": expression})
    answer.raise_for_status()
    result: list[Any] = answer.json()["data"]["result"]
    return result


async def until(client: httpx.AsyncClient, expression: str, value: float) -> None:
    """Poll until the expression has that value."""
    with trio.fail_after(60):
        while True:
            try:
                result = await query(client, expression)
            except (httpx.TransportError, httpx.HTTPStatusError):
                result = []  # it starts
            if result and float(result[0]["value"][1]) == value:
                return
            await trio.sleep(0.2)
