"""What hosts use during a run, from their `/metrics`. A host that does not answer leaves a gap."""

from __future__ import annotations

import itertools
import re
import ssl
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from time import perf_counter
from typing import Any, Final

import attrs
import httpx
import trio
from prometheus_client.parser import text_string_to_metric_families

from multiraft.cli.lab.watch import used_since
from multiraft.secret import pinned_context, without_authority

STEP_S_MIN: Final = 1.0
"""A page costs its host some milliseconds."""
TIMEOUT_S: Final = 2.0
PAGE_BYTES_MAX: Final = 4 << 20
SERIES: Final = {
    "process_cpu_seconds_total": "cpu_s",
    "process_resident_memory_bytes": "rss_bytes",
    "multiraft_groups_leading": "leading",
    "multiraft_groups_without_leader": "without_leader",
    "multiraft_hosts": "hosts",
    "multiraft_log_bytes": "log_bytes",
    "multiraft_sync_seconds_count": "syncs",
}
"""The field of a `Reading` for each."""


@attrs.frozen(kw_only=True)
class Reading:
    """One host's metrics at one moment. Only Linux tells a host its CPU time and memory."""

    at: float
    """By perf_counter."""
    leading: float
    without_leader: float = 0
    hosts: float = 1
    log_bytes: float = 0
    syncs: float = 0
    cpu_s: float | None = None
    rss_bytes: float | None = None


class OtherHost(ValueError):
    """The page is another host's."""


def parse(page: str, host: str, at: float) -> Reading:
    """A port that several hosts share has the series of all. Raises: ValueError."""
    named = re.search(r'^multiraft_host_info\{address="(.*)"\}', page, re.MULTILINE)
    if named and ":" in host and named[1] != host:  # temporary hosts have only numbers
        raise OtherHost("other hosts answer there too, as behind a load balancer")
    lines = "\n".join(line for line in page.splitlines() if line.startswith(tuple(SERIES)))
    values = {
        SERIES[sample.name]: sample.value
        for family in text_string_to_metric_families(lines)
        for sample in family.samples
        if sample.name in SERIES and sample.labels.get("process", host) == host
    }
    if "leading" not in values:
        raise ValueError("the page has no metrics of this host")
    return Reading(at=at, **values)


class Scraper:
    """Reads the hosts' metrics, each on its own schedule, so that a hung host delays no other.

    Args:
        addresses: By the name of each host, where it may answer. The first that does is kept.
    """

    def __init__(self, http: httpx.AsyncClient, scheme: str, addresses: Mapping[str, Sequence[str]]) -> None:
        self._http, self._scheme, self._addresses = http, scheme, dict(addresses)
        self._readings: dict[str, list[Reading | None]] = {host: [] for host in addresses}
        self._errors = dict.fromkeys(addresses, "it is down, or has to be listed in --connect")
        self._looked_at = 0.0

    async def read(self, host: str) -> Reading | None:
        for address in self._addresses[host]:
            try:
                with trio.fail_after(TIMEOUT_S):
                    reading = parse(await self._page(address), host, perf_counter())
            except trio.TooSlowError:
                self._errors[host] = f"{address} did not answer within {TIMEOUT_S:g} s"
            except OtherHost as error:  # its next answer would be this host's only by chance
                self._errors[host], self._readings[host] = f"{address}: {error}", []
                self._addresses[host] = [each for each in self._addresses[host] if each != address]
            except (httpx.HTTPError, httpx.InvalidURL, OSError, ValueError) as error:
                self._errors[host] = f"{address}: {error or type(error).__name__}"
            else:
                self._addresses[host] = [address]
                return reading
        return None

    async def _page(self, address: str) -> str:
        page = bytearray()
        async with self._http.stream("GET", f"{self._scheme}://{address}/metrics") as response:
            if response.status_code != httpx.codes.OK:
                raise ValueError(f"HTTP {response.status_code}")
            async for data in response.aiter_bytes():
                page += data
                if len(page) > PAGE_BYTES_MAX:
                    raise ValueError("the page is too large")
        return page.decode()

    async def _keep(self, host: str) -> None:
        reading = await self.read(host)
        self._readings[host].append(reading)

    async def look(self) -> None:
        """Read all hosts once."""
        self._looked_at = perf_counter()
        async with trio.open_nursery() as nursery:
            for host in self._addresses:
                nursery.start_soon(self._keep, host)

    async def watch(self, step_s: float) -> None:
        """Read all hosts again and again, until cancelled."""

        async def follow(host: str) -> None:
            while True:
                await trio.sleep(max(STEP_S_MIN, step_s))
                await self._keep(host)

        async with trio.open_nursery() as nursery:
            for host in self._addresses:
                nursery.start_soon(follow, host)

    def _answers(self) -> dict[str, list[Reading]]:
        """Of the hosts that have answered often enough for a rate."""
        found = {host: [*filter(None, readings)] for host, readings in self._readings.items()}
        return {host: readings for host, readings in found.items() if len(readings) > 1}

    def host_count(self) -> int:
        """Also those whose addresses are unknown."""
        told = (readings[-1].hosts for readings in self._answers().values())
        return int(max(len(self._addresses), *told, 0))

    def usage(self) -> dict[str, dict[str, float]]:
        """By host, for `summary`. It leaves out what a killed process used after its last reading."""
        return {
            host: {
                "seconds": readings[-1].at - readings[0].at,
                "cpu_s": _total([each.cpu_s for each in readings]),
                "syncs": _total([each.syncs for each in readings]),
                "rss_bytes": rss_bytes,
                "log_bytes": readings[-1].log_bytes,
                "leading": readings[-1].leading if self._readings[host][-1] else 0,
            }
            for host, readings in self._answers().items()
            if (rss_bytes := readings[-1].rss_bytes) is not None
        }

    def warnings(self) -> list[str]:
        read, count = self.usage(), self.host_count()
        stale = [
            f"{host} did not answer at the end, so its CPU and memory are from before that"
            for host in read
            if self._readings[host][-1] is None
        ]
        if len(read) == count:
            return stale
        reasons = [
            f"{host}: {'it reports no CPU time' if host in self._answers() else error}"
            for host, error in self._errors.items()
            if host not in read
        ]
        reason = reasons[0] if reasons else "list all hosts in --connect"
        return [
            *stale,
            f"the metrics of {count - len(read)} of {count} hosts could not be read, so CPU, memory and "
            f"leaders leave them out ({reason})",
        ]

    def outages(self, start: float) -> list[dict[str, Any]]:
        """Events like those of `inflict`: the last answer before each gap, and the next one or the end."""
        events: list[dict[str, Any]] = []

        def note(at: float, host: str, what: str) -> None:
            events.append({"at": round(max(0.0, at - start), 2), "host": host, "what": what})

        for host, readings in self._readings.items():
            if any(readings):
                for before, now in itertools.pairwise([Reading(at=start, leading=0), *readings]):
                    if before and not now:
                        note(before.at, host, "stopped answering")
                    elif now and not before:
                        note(now.at, host, "back")
                if readings[-1] is None:
                    note(self._looked_at, host, "still away")
        return events

    def curves(self, start: float) -> dict[str, dict[str, list[tuple[float, float | None]]]]:
        """For `cpu_percent`, `rss_mib` and `leaders`: by host, seconds since `start` and values."""
        found: dict[str, Any] = {"cpu_percent": {}, "rss_mib": {}, "leaders": {}}
        for host in self._answers():
            before = None
            for now in self._readings[host]:
                at = round(max(0.0, (now.at if now else before.at if before else start) - start), 2)
                values = {
                    "cpu_percent": _cpu_percent(before, now),
                    "rss_mib": None if now is None or not now.rss_bytes else round(now.rss_bytes / 2**20, 1),
                    "leaders": now and now.leading,
                }
                for name, value in values.items():
                    found[name].setdefault(host, []).append((at, value))
                before = now or before
        return found


def _total(counts: Sequence[float | None]) -> float:
    return sum(used_since(*pair) or 0.0 for pair in itertools.pairwise(counts))


def _cpu_percent(before: Reading | None, now: Reading | None) -> float | None:
    if before is None or now is None or now.at - before.at < STEP_S_MIN / 4:  # too few ticks of the kernel
        return None
    spent = used_since(before.cpu_s, now.cpu_s)
    return None if spent is None else round(100 * spent / (now.at - before.at), 1)


@asynccontextmanager
async def open_scraper(
    addresses: Mapping[str, Sequence[str]], tls: ssl.SSLContext | None, token: str | None = None
) -> AsyncIterator[Scraper]:
    tls = tls or pinned_context(token, "--token-file")
    headers = {} if token is None else {"Authorization": f"Bearer {without_authority(token)}"}
    limits = httpx.Limits(max_connections=None, max_keepalive_connections=len(addresses))
    async with httpx.AsyncClient(
        verify=tls or False, trust_env=False, limits=limits, headers=headers
    ) as http:
        yield Scraper(http, "http" if tls is None else "https", addresses)
