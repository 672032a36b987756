"""Three hosts, clients on all of them, and the busiest host killed: nothing acknowledged is lost."""

from __future__ import annotations

import itertools
import random
import signal
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import httpx
import pytest
import redis
from redis.backoff import NoBackoff
from redis.exceptions import TryAgainError
from redis.retry import Retry

from tests.kv.redis.servers import redis_hosts, wait_open
from tests.sim.linearizability import Answer, Counter, Kind, Operation, Outcome, check

CLIENTS = 9
WRITES_BEFORE_KILL, WRITES_AFTER_KILL = 150, 300
REGISTERS = ["a", "m", "z"]
COUNTERS = ["a count", "m count", "z count"]


class Load:
    """Clients that note what they did and what came of it. Nothing is ever tried again."""

    def __init__(self, ports: list[int]) -> None:
        self.ports = ports
        self.stop = threading.Event()
        self.registers: list[Operation] = []
        self.counters: list[Operation] = []
        self.acknowledged: dict[str, str] = {}
        self._numbers = itertools.count(1)

    def run(self, number: int) -> None:
        choose = random.Random(number)
        at = number
        client = self.connect(at)
        while not self.stop.is_set():
            try:
                self.step(client, choose, number)
            except redis.ConnectionError:
                client.close()
                at += 1
                client = self.connect(at)
                time.sleep(0.01)
        client.close()

    def wait_for_writes(self, count: int, clients: list[threading.Thread]) -> None:
        wanted = len(self.acknowledged) + count
        while len(self.acknowledged) < wanted:
            assert all(each.is_alive() for each in clients)
            time.sleep(0.02)

    def connect(self, at: int) -> redis.Redis:
        """A client that tries nothing again by itself."""
        port = self.ports[at % len(self.ports)]
        never = Retry(NoBackoff(), 0)
        return redis.Redis(port=port, decode_responses=True, retry=never, socket_timeout=120)

    def step(self, client: redis.Redis, choose: random.Random, number: int) -> None:
        value = f"{number}.{next(self._numbers)}"
        name, counter = choose.choice(REGISTERS), choose.choice(COUNTERS)
        match choose.randrange(6):
            case 0:
                self.note(
                    self.registers, Kind.PUT, name, lambda: client.set(name, value), lambda _: None, value
                )
            case 1:
                nx = lambda: client.set(name, value, nx=True)  # noqa: E731
                self.note(self.registers, Kind.SWAP, name, nx, bool, value)
            case 2:
                self.note(self.registers, Kind.DELETE, name, lambda: client.delete(name), lambda _: None)
            case 3:
                self.note(self.registers, Kind.GET, name, lambda: client.get(name), lambda found: found)
            case 4:
                self.note(
                    self.counters, Kind.APPEND, counter, lambda: client.incr(counter), lambda n: n - 1, value
                )
            case _:
                self.note(
                    self.counters, Kind.GET, counter, lambda: client.get(counter), lambda n: int(n or 0)
                )
        own = f"{choose.choice('abcmnopz')}/{value}"
        if self.note([], Kind.PUT, own, lambda: client.set(own, value), lambda _: None, value):
            self.acknowledged[own] = value

    def note(
        self,
        history: list[Operation],
        kind: Kind,
        key: str,
        call: Callable[[], Any],
        result_of: Callable[[Any], Any],
        argument: str | None = None,
    ) -> bool:
        """Call, and keep what came of it. Whether it was done. Raises: redis.ConnectionError."""
        called = time.monotonic()
        outcome, result, lost = Outcome.UNKNOWN, None, None
        try:
            result = result_of(call())
            outcome = Outcome.DONE
        except redis.BusyLoadingError:
            outcome = Outcome.FAILED
        except redis.ConnectionError as error:
            lost = error
        except redis.ResponseError as error:
            if str(error).startswith(("TRYAGAIN", "LOADING")) or isinstance(error, TryAgainError):
                outcome = Outcome.FAILED
            elif not str(error).startswith("UNKNOWN"):
                raise
        history.append(Operation(kind, called, time.monotonic(), argument, result, outcome, key=key))
        if lost is not None:
            raise lost
        return outcome is Outcome.DONE


@pytest.mark.waits
@pytest.mark.slow
def test_nothing_acknowledged_is_lost_with_the_busiest_host(tmp_path: Path) -> None:
    with redis_hosts(tmp_path, 3) as hosts:
        ports = [host.redis_port for host in hosts]
        for host in hosts:
            wait_open(host.redis_port, host.start("--groups", 6, peers=hosts))
        for port in ports:
            wait_ready(port)
        load = Load(ports)
        threads = [threading.Thread(target=load.run, args=(number,)) for number in range(CLIENTS)]
        for thread in threads:
            thread.start()
        try:
            load.wait_for_writes(WRITES_BEFORE_KILL, threads)
            busiest = max(range(3), key=lambda number: groups_led(hosts[number].http))
            hosts[busiest].signal(signal.SIGKILL)
            load.wait_for_writes(WRITES_AFTER_KILL, threads)
        finally:
            load.stop.set()
            for thread in threads:
                thread.join()
        left = redis.Redis(port=ports[busiest - 1], decode_responses=True)
        names = list(load.acknowledged)
        assert left.mget(names) == [load.acknowledged[name] for name in names]
        left.close()
    for history, model in ((load.registers, None), (load.counters, Counter)):
        assert any(operation.outcome is Outcome.DONE for operation in history)
        verdict = check(history) if model is None else check(history, model)
        assert verdict.answer is not Answer.VIOLATED, verdict


def wait_ready(port: int) -> None:
    end = time.monotonic() + 60
    with redis.Redis(port=port) as client:
        while time.monotonic() < end:
            try:
                client.get("nothing")
            except redis.RedisError:
                time.sleep(0.05)
            else:
                return
    raise TimeoutError


def groups_led(http: str) -> int:
    groups = httpx.get(f"http://{http}/admin/groups", trust_env=False, verify=False, timeout=60).json()
    rows = groups["groups"] if isinstance(groups, dict) else groups
    return sum(row["role"] == "leader" for row in rows)
