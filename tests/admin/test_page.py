"""The page, in a real browser: what is wrong shows at once, buttons do what they say, and all can use it."""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, TypeVar

import pytest
import trio

from multiraft import HostConfig, Member, __version__
from multiraft.cli.ports import free_ports
from multiraft.cluster import ClusterConfig, open_cluster, whole
from multiraft.ranges import open_database
from tests.admin.hosts import GROUP, config, make_group, served, three
from tests.api.programs import Ledger, change
from tests.security.credentials import Secret

playwright = pytest.importorskip("playwright.sync_api", reason="playwright is not installed")

CHROMIUM = shutil.which("chromium")
FLAGS = ("--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking")
TOKEN = "an-admin-token-of-some-length"
T = TypeVar("T")

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(CHROMIUM is None, reason="chromium is not installed (Debian's package of that name)"),
]


class Browser:
    """Chromium, in a thread of its own. Each look begins with no memory of those before."""

    def __init__(self) -> None:
        self._thread = ThreadPoolExecutor(1)  # playwright answers the thread alone that began it
        self._chromium = self._thread.submit(self._start).result()

    def _start(self) -> Any:
        self._playwright = playwright.sync_playwright().start()
        return self._playwright.chromium.launch(executable_path=CHROMIUM, args=list(FLAGS))

    def close(self) -> None:
        self._thread.submit(self._chromium.close).result()
        self._thread.submit(self._playwright.stop).result()
        self._thread.shutdown()

    async def look(self, scenario: Callable[[Any], T]) -> T:
        """Run what somebody does with the page beside hosts that run in this thread."""
        return await trio.to_thread.run_sync(self._thread.submit(self._look, scenario).result)

    def _look(self, scenario: Callable[[Any], T]) -> T:
        """Fails when a script of the page does."""
        context = self._chromium.new_context(ignore_https_errors=True)
        try:
            page = context.new_page()
            errors: list[str] = []
            page.on("pageerror", lambda error: errors.append(str(error)))
            page.set_default_timeout(30_000)
            playwright.expect.set_options(timeout=30_000)  # assertions have a default of their own, 5 s
            seen = scenario(page)
        finally:
            context.close()
        assert errors == []
        return seen


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    started = Browser()
    yield started
    started.close()


async def test_a_leader_is_handed_over_by_button(browser: Browser, tmp_path: Path) -> None:
    """And the table shows it within two seconds, without being asked for."""
    async with three(tmp_path) as hosts:
        await make_group(hosts)
        group = hosts[0].host.group(GROUP)
        await group.transfer_leadership(1)
        await group.propose(change(alice=1))
        second = hosts[1].host.address

        def scenario(page: Any) -> None:
            page.goto(f"http://{hosts[2].host.http_address}/")
            page.wait_for_selector("[data-verdict=healthy]")
            row = page.locator("#group-rows tr", has_text=str(GROUP))
            playwright.expect(row).to_contain_text(hosts[0].host.address)
            row.get_by_role("button").click()
            page.get_by_role("button", name="Make leader: member 2").click()
            playwright.expect(page.locator("#confirm")).to_contain_text("Nothing is lost")
            page.get_by_role("button", name="Confirm").click()
            playwright.expect(page.locator("#group-answer")).to_have_text("Done.")
            page.get_by_role("button", name="Close").click()
            playwright.expect(row).to_contain_text(second, timeout=2000)

        await browser.look(scenario)
        assert group.leader is not None
        assert group.leader.id == 2


@pytest.mark.release
async def test_a_silent_host_is_the_headline(browser: Browser, tmp_path: Path) -> None:
    """With what happened before anybody looked, and every group that it leaves in trouble."""
    async with served(config(tmp_path)) as each:
        (port,) = free_ports(1)
        dead = f"127.0.0.1:{port}"
        members = [Member(1, each.host.address), Member(2, dead)]
        await each.host.create_groups(dict.fromkeys(range(1, 151), members))

        def scenario(page: Any) -> None:
            page.goto(f"http://{each.host.http_address}/")
            playwright.expect(page.locator("#headline")).to_contain_text(f"{dead} has been unreachable")
            playwright.expect(page.locator("#verdict")).to_contain_text("are unavailable")
            playwright.expect(page.locator("#group-rows tr").first).to_contain_text("no leader")
            playwright.expect(page.locator("#events")).to_contain_text(f"{dead} is unreachable")
            page.get_by_label("Find").fill("no leader")
            playwright.expect(page.locator("#found")).to_have_text("150 of 150")

        await browser.look(scenario)


@pytest.mark.release
async def test_what_the_cluster_lacks_and_waits_for_is_shown(browser: Browser, tmp_path: Path) -> None:
    """A cluster of one host has no room for three copies, and says so; other hosts show no cluster."""
    alone = HostConfig(data_dir=str(tmp_path / "a"), listen="127.0.0.1:0", http="127.0.0.1:0")
    given = ClusterConfig(host=alone, boundaries=[b"m"], zone="eu-1a")

    def watch(page: Any) -> None:
        page.goto(f"http://{cluster.host.http_address}/")
        page.wait_for_selector("text=2 of 2 ranges need a move or repair")
        assert "2 of 3 replicas are missing, and there is no other host for it" in page.inner_text(
            "#whole-groups"
        )
        assert "1 host is up: add hosts, or lower `copies`" in page.inner_text("#whole-warnings")
        playwright.expect(page.locator("#host-rows")).to_contain_text("eu-1a")

    async with open_cluster(given, lambda _: Ledger()) as cluster:
        await cluster.configure()
        await browser.look(watch)


async def test_one_group_with_one_copy_is_said_to_be_one(browser: Browser, tmp_path: Path) -> None:
    """And the directory is none of the program's groups."""
    alone = HostConfig(data_dir=str(tmp_path / "a"), listen="127.0.0.1:0", http="127.0.0.1:0")

    def watch(page: Any) -> None:
        page.goto(f"http://{cluster.host.http_address}/")
        playwright.expect(page.locator("#headline")).to_have_text(
            "Healthy: 1 group on this host, plus the directory group"
        )
        text = "1 range in place, replication factor 1"
        playwright.expect(page.locator("#whole-state")).to_have_text(text)

    async with open_cluster(ClusterConfig(host=alone), lambda _: Ledger()) as cluster:
        await cluster.configure(copies=1)
        await browser.look(watch)


@pytest.mark.release
async def test_split_ranges_are_shown_by_key_with_exact_ids(browser: Browser, tmp_path: Path) -> None:
    alone = HostConfig(data_dir=str(tmp_path), listen="127.0.0.1:0", http="127.0.0.1:0")

    def watch(page: Any) -> None:
        expect = playwright.expect
        page.goto(f"http://{host.http_address}/")
        expect(page.locator("#hottest")).to_contain_text(f"(group {hot})")
        expect(page.locator("#hottest")).to_contain_text('["m/é", "%FF")')
        expect(page.locator("#heat-keys span")).to_have_text(["min", '"m/é"', '"%FF"'])
        expect(page.locator("#headline")).to_contain_text("3 groups")
        expect(page.locator("[data-tile=groups]")).to_have_text("3")
        expect(page.locator("#found")).to_have_text("3 ranges, plus the directory group")
        expect(page.locator("#host-rows td").nth(1)).to_have_text("3")
        expect(page.locator("#transaction-facts dd").first).to_have_text("1")
        page.get_by_label("Go to key").fill("n")
        page.keyboard.press("Enter")
        expect(page.locator("#group-rows tr")).to_have_count(2)
        cells = [str(hot), '["m/é", "%FF")', re.compile(r"^10(\.\d)? KiB$"), host.address, host.address]
        expect(page.locator("#group-rows tr").first.locator("td")).to_contain_text(cells)
        expect(page.locator("#hot-used td").first).to_have_text("n")
        expect(page.locator("#hot-functions td")).to_contain_text([".add", "1", "0"])

    async def across_ranges(tx: Any) -> None:
        tx.put(b"a", b"1")
        tx.put(b"\xff", b"2")

    async def write() -> None:
        while True:
            await db.put(b"n", bytes(10_240))
            await trio.sleep(0.05)

    async with open_database(ClusterConfig(host=alone)) as db, trio.open_nursery() as nursery:
        host = db.cluster.host
        hot = await db.cluster.split("m/é".encode())
        await db.cluster.split(b"\xff")
        await db.transact(across_ranges)
        await db.add(b"b", 1)
        nursery.start_soon(write)
        await browser.look(watch)
        nursery.cancel_scope.cancel()


@pytest.mark.release
async def test_three_replicas_fit_beside_long_keys(browser: Browser, tmp_path: Path) -> None:
    """In a window of 1,300 pixels, without scrolling sideways."""

    def of(name: str, **options: Any) -> ClusterConfig:
        host = HostConfig(data_dir=str(tmp_path / name), listen="127.0.0.1:0", http="127.0.0.1:0")
        return ClusterConfig(host=host, **options)

    def watch(page: Any) -> None:
        page.set_viewport_size({"width": 1300, "height": 900})
        page.goto(f"http://{first.host.http_address}/")
        replicas = page.locator("#group-rows tr", has_text="%AA").locator("td:last-child")
        playwright.expect(replicas).to_have_text([re.compile(r"^\S+, \S+, \S+$")] * 3)
        assert page.locator("#groups .scroll").evaluate("box => box.scrollWidth - box.clientWidth") == 0

    async with open_database(of("a", boundaries=[b"\xaa" * 30, b"\xaa" * 31])) as db:
        first = db.cluster
        join = [first.host.address]
        async with open_database(of("b", join=join)), open_database(of("c", join=join)):
            await browser.look(watch)


@pytest.mark.release
async def test_the_hosts_table_fits_while_a_host_is_down(browser: Browser, tmp_path: Path) -> None:
    """In a window of 1,300 pixels, without scrolling sideways."""

    def of(name: str, *join: str) -> ClusterConfig:
        host = HostConfig(data_dir=str(tmp_path / name), listen="127.0.0.1:0", http="127.0.0.1:0")
        return ClusterConfig(host=host, zone="eu-west-1a", join=join)

    def watch(page: Any) -> None:
        page.set_viewport_size({"width": 1300, "height": 900})
        page.goto(f"http://{first.host.http_address}/")
        playwright.expect(page.locator("#host-head")).to_contain_text("Version")
        playwright.expect(page.locator("#host-rows")).to_contain_text("unreachable for")
        assert page.locator("#hosts .scroll").evaluate("box => box.scrollWidth - box.clientWidth") == 0

    async with open_cluster(of("a"), lambda _: Ledger()) as first:
        await first.configure(copies=1, paused=True)
        async with open_cluster(of("b", first.host.address), lambda _: Ledger()):
            pass
        await browser.look(watch)


@pytest.mark.release
async def test_a_host_without_replicas_shows_the_hot_range_and_the_machines(
    browser: Browser, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(whole, "HOST_ROWS_MAX", 1)

    def of(name: str, *join: str) -> ClusterConfig:
        host = HostConfig(data_dir=str(tmp_path / name), listen="127.0.0.1:0", http="127.0.0.1:0")
        return ClusterConfig(host=host, machine="db1", join=join)

    def watch(page: Any) -> None:
        expect = playwright.expect
        page.goto(f"http://{empty.cluster.host.http_address}/")
        expect(page.locator("#hottest")).to_contain_text("Hot: [min, max)")
        expect(page.locator("#headline")).to_have_text("Healthy: 1 range on 2 hosts of 1 machine")
        expect(page.locator("#host-rows td")).to_contain_text(["2 up", __version__])
        page.get_by_role("button", name="db1").click()
        expect(page.locator("#host-rows tr")).to_have_count(3)

    async def write() -> None:
        while True:
            await db.put(b"n", b"1")
            await trio.sleep(0.05)

    async with open_database(of("a")) as db:
        await db.cluster.configure(copies=1, paused=True)
        async with open_database(of("b", db.cluster.host.address)) as empty, trio.open_nursery() as nursery:
            nursery.start_soon(write)
            await browser.look(watch)
            nursery.cancel_scope.cancel()


async def test_the_token_is_asked_for_once(browser: Browser, tmp_path: Path) -> None:
    async with served(config(tmp_path, admin_token=TOKEN)) as each:

        def scenario(page: Any) -> None:
            page.goto(f"http://{each.host.http_address}/")
            page.get_by_label("Admin token").fill("a-wrong-token-of-some-length")
            page.get_by_role("button", name="Continue").click()
            playwright.expect(page.locator("#login-error")).to_contain_text("not this host's")
            page.get_by_label("Admin token").fill(TOKEN)
            page.get_by_role("button", name="Continue").click()
            page.wait_for_selector("[data-verdict=healthy]")
            page.reload()
            page.wait_for_selector("[data-verdict=healthy]")

        await browser.look(scenario)


async def test_with_a_secret_the_page_comes_over_tls_and_wants_the_role_admin(browser, tmp_path) -> None:
    secret = Secret(tmp_path)
    async with served(config(tmp_path / "data", secret_file=secret.path)) as each:

        def scenario(page: Any) -> None:
            page.goto(f"https://{each.host.http_address}/")
            page.get_by_label("Admin token").fill(secret.tokens["data"])
            page.get_by_role("button", name="Continue").click()
            playwright.expect(page.locator("#login-error")).to_contain_text("role admin, not data")
            page.get_by_label("Admin token").fill(secret.tokens["admin"])
            page.get_by_role("button", name="Continue").click()
            page.wait_for_selector("[data-verdict=healthy]")

        await browser.look(scenario)


@pytest.mark.parametrize("scheme", ["light", "dark"])
@pytest.mark.release
async def test_everybody_can_read_and_use_it(browser: Browser, tmp_path: Path, scheme: str) -> None:
    """Contrast, labels, names and roles, by axe-core."""
    axe = pytest.importorskip("axe_playwright_python.sync_playwright", reason="axe is not installed")
    async with served(config(tmp_path)) as each:
        await each.host.create_group(5)

        def scenario(page: Any) -> None:
            page.emulate_media(color_scheme=scheme)
            page.goto(f"http://{each.host.http_address}/")
            page.wait_for_selector("#group-rows tr")
            page.locator("#group-rows button").click()
            for _ in range(2):
                found = axe.Axe().run(page)
                assert found.violations_count == 0, found.generate_report()
                page.keyboard.press("Escape")

        await browser.look(scenario)


async def test_ten_thousand_groups_sort_and_filter(browser: Browser, tmp_path: Path) -> None:
    """Ids too that a browser's numbers cannot hold."""
    large = (1 << 63) - 1
    async with served(config(tmp_path, tick_interval_s=0.1)) as each:
        alone = [Member(1, each.host.address)]
        await each.host.create_groups(dict.fromkeys((*range(1, 10000), large), alone))

        def scenario(page: Any) -> None:
            page.goto(f"http://{each.host.http_address}/")
            playwright.expect(page.locator("#found")).to_have_text("10,000 groups")
            page.locator("[data-sort=id]").click()
            page.locator("[data-sort=id]").click()
            playwright.expect(page.locator("#group-rows tr").first).to_contain_text(str(large))
            page.get_by_label("Find").fill("4711")
            playwright.expect(page.locator("#found")).to_contain_text("of 10,000")
            playwright.expect(page.locator("#group-rows tr").first).to_contain_text("4711")

        await browser.look(scenario)


WARM_SAMPLES = 300
"""The page has all that it ever keeps by then: 150 samples, 200 events."""
WARM_TOGETHER = 6
"""Of these so many are drawn at a time, as nothing is measured yet."""
DRAWN_MAX = 2500
"""As many of each later part are drawn one by one; of more, some at a time."""


@pytest.mark.waits
@pytest.mark.release
async def test_a_page_that_stays_open_does_not_grow(browser: Browser, tmp_path: Path) -> None:
    """Samples, events and reloads of a quarter of an hour, as fast as they can be drawn.

    With MULTIRAFT_PAGE_SAMPLES=43200 it is a whole day.
    """
    count = int(os.environ.get("MULTIRAFT_PAGE_SAMPLES", "400"))
    async with served(config(tmp_path)) as each:
        alone = [Member(1, each.host.address)]
        await each.host.create_groups(dict.fromkeys(range(1, 301), alone))

        def scenario(page: Any) -> None:
            page.add_init_script(path=Path(__file__).with_name("feed.js"))
            page.goto(f"http://{each.host.http_address}/")
            session = page.context.new_cdp_session(page)
            session.send("Performance.enable")
            heaps, nodes, listeners = zip(
                measured(page, session, WARM_SAMPLES, WARM_TOGETHER),
                *(measured(page, session, count // 4, -(-count // 4 // DRAWN_MAX)) for _ in range(4)),
                strict=True,
            )
            playwright.expect(page.locator("#found")).to_have_text("300 groups")
            told = f"heap {heaps}, nodes {nodes}, listeners {listeners}"
            assert max(heaps) < heaps[0] + (1 << 20), told
            assert max(nodes) < 1.1 * nodes[0], told
            assert max(listeners) < 1.1 * listeners[0], told

        await browser.look(scenario)


def measured(page: Any, session: Any, samples: int, together: int) -> tuple[int, int, int]:
    """Its heap in bytes, its nodes and its listeners after so many more samples, drawn `together`."""
    page.evaluate("(how) => live(how)", [samples, together])
    page.wait_for_timeout(500)  # for what it has put off
    session.send("HeapProfiler.collectGarbage")
    values = {each["name"]: int(each["value"]) for each in session.send("Performance.getMetrics")["metrics"]}
    return values["JSHeapUsedSize"], values["Nodes"], values["JSEventListeners"]
