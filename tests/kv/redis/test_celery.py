"""Celery, with its default settings, loses no job in a failover."""

import signal
import subprocess
import sys
from contextlib import ExitStack
from urllib.parse import unquote_to_bytes

import httpx
import pytest

from tests.kv.redis.servers import Client, three_hosts, until

JOBS = 400
APPLICATION = """
import os
from celery import Celery

app = Celery("jobs", broker=os.environ["STORE"], backend=os.environ["STORE"])

@app.task(name="double")
def double(number):
    return 2 * number

if __name__ == "__main__":
    results = []
    for number in range(int(os.environ["JOBS"])):
        if number == int(os.environ["JOBS"]) // 2:
            input()  # so that jobs are left when the leader is killed
        results.append(double.delay(number))
    for number, result in enumerate(results):
        assert result.get(timeout=120) == 2 * number
    del results, result
"""


def admin(host, path, **body):
    url = f"http://{host.http}/admin/groups{path}"
    return httpx.request(
        "POST" if body else "GET", url, json=body or None, trust_env=False, verify=False, timeout=30
    )


def range_of(host, key):
    groups = {
        unquote_to_bytes(row["keys"]["start"]): row for row in admin(host, "").json()["groups"] if row["keys"]
    }
    return groups[max(start for start in groups if start <= key.encode())]


def split(host, key):
    group = range_of(host, key)
    return group["keys"]["start"] == key or admin(host, f"/{group['id']}/split", at=key).is_success


def leads_the_queue(host):
    group = range_of(host, "celery")
    if group["role"] != "leader":
        admin(host, f"/{group['id']}/transfer", to=group["member_id"])
    return group["role"] == "leader"


@pytest.mark.slow
@pytest.mark.waits
@pytest.mark.timeout(600)
@pytest.mark.release
def test_every_job_finishes_while_the_leader_is_killed_and_ranges_split(tmp_path):
    (tmp_path / "jobs.py").write_text(APPLICATION)
    with three_hosts(tmp_path, "--groups", "4") as (first, second, victim), ExitStack() as stack:

        def start(host, *arguments):
            environment = {"STORE": f"redis://127.0.0.1:{host.redis_port}", "JOBS": str(JOBS)}
            process = stack.enter_context(
                subprocess.Popen(
                    [sys.executable, *arguments], cwd=tmp_path, env=environment, stdin=subprocess.PIPE
                )
            )
            stack.callback(process.terminate)
            return process

        start(first, "-m", "celery", "--app", "jobs", "worker", "--concurrency", "2")
        producer, observer = start(second, "jobs.py"), Client(first.redis_port)
        until(lambda: observer("DBSIZE") > 20)
        until(lambda: split(first, "celery-task-meta-8"))
        until(lambda: split(first, "unacked_index"))
        until(lambda: leads_the_queue(victim))
        before = observer("DBSIZE")
        producer.stdin.write(b"\n")
        producer.stdin.flush()
        until(lambda: observer("DBSIZE") > before + 20)
        victim.signal(signal.SIGKILL)
        until(lambda: split(first, "celery-task-meta-4"))
        for done in range(20, JOBS + 1, 20):
            until(lambda done=done: producer.poll() is not None or observer("DBSIZE") >= done, pause_s=0.5)
        assert producer.wait(60) == 0
        assert len(observer("KEYS", "celery-task-meta-*")) == JOBS
        until(lambda: observer("EXISTS", "celery", "unacked", "unacked_index") == 0)
