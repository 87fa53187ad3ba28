"""The status page in a real browser. Skipped without chromium."""

import asyncio
import json
import time
from contextlib import asynccontextmanager

import numpy as np
import pytest
from aiohttp import web

from p2pnode.config.recipe import build_recipe
from p2pnode.config.site.home import Home
from p2pnode.monitoring import dashboard as page_module
from p2pnode.monitoring.history import History
from p2pnode.monitoring.members.words import table_of
from p2pnode.monitoring.server import AdminServer
from p2pnode.node.runtime.event_loop import PHASES
from p2pnode.protocols.committee import Committee
from p2pnode.protocols.effects import Gathered
from p2pnode.protocols.header import Slot
from p2pnode.testbed.testnet import dashboard
from p2pnode.testbed.testnet.dashboard import TestnetDashboard
from p2pnode.testbed.testnet.testnet import NodeView
from tests.browser import CUT_OFF, PATIENT, chromium, tab
from tests.loopback import PATIENCE_S, until
from tests.made_up import proof
from tests.member_updates import account, book_of, harm, scaled

pytestmark = pytest.mark.long


NAMES = [f"node{i}" for i in range(7)]
LENGTH = 200


@pytest.fixture(scope="module")
def browser(tmp_path_factory):
    with chromium(tmp_path_factory.mktemp("chromium")) as address:
        yield address


@pytest.fixture
def without_plots(monkeypatch, tmp_path):
    """Loading Plotly and drawing take most of a test's time. Tests that read no plot get an empty script instead."""
    (empty := tmp_path / "empty.js").touch()
    monkeypatch.setattr(page_module, "plotly_file", lambda: empty)


class Node:
    """A node's answers: node3 is late, node4 banned, node5 silent, and node6 has equivocated."""

    def __init__(self, names=NAMES, recipe="trimmed", steps=30, seconds=1.0, every=1):
        self.names = names
        limits = {"time_share": 0.02, "lap": lambda: self.now} if every > 1 else {}
        self.history = History(
            names, 0, build_recipe(recipe, Committee(len(names), 1)), 1, LENGTH, lambda: 1e9, 1, **limits
        )
        look = self.history._look

        def looking(*given):
            self.now += 0.02 * (every - 0.5)  # a step takes a second: the next look is `every` steps later
            return look(*given)

        self.history._look = looking
        self.random = np.random.default_rng(2)
        self.step = 0
        self.faults = [{"peer": names[6], "fault": "equivocated", "count": 3}]
        self.seconds = seconds
        self.proofs, self.waited_s = [proof(names[6])], 0.1
        echo = {"what": "echo", "step": 28, "exchange": 0, "sub_round": 0, "seconds": 3.0}
        slot = {"step": 29, "exchange": 0, "sub_round": 0}
        self.late = [{"peer": names[3], **slot, "seconds": 2.5, "deadline": 0.5, "last_message": echo}]
        for _ in range(steps):
            self.go_on()

    def go_on(self):
        self.now = float(self.step)
        peers = [0, 1, 2, 3, 4, 6]
        rows = self.random.standard_normal((6, LENGTH)).astype(np.float32)
        rows[5] -= 3
        values = tuple((peer, bytes(32)) for peer in peers)
        for exchange in range(len(self.history.snapshot()["exchanges"])):
            gathered = Gathered(Slot(self.step, exchange), values)
            self.history.record_aggregate(gathered, rows, rows[:5].mean(axis=0), range(6), 0.5)
        spent = {phase: (0.01 + 0.001 * len(phase)) * self.step for phase in (*PHASES, "idle", "waiting")}
        self.history.record_step(self.step, spent, lambda slot: ())
        self.step += 1
        self.history.record_evaluation(self.step, 1 / self.step, 1 - 1 / (1 + self.step))

    def status(self):
        self.seconds += 1
        return {
            "name": self.names[0],
            "network": "ab" * 32,
            "network_name": "vorxk-vorxk-vorxk-vorxk-vorxk",
            "first_step": 12,
            "proposals": [{"proposal": "cd" * 32, "approved": ["node1", "node2"]}],
            "recipe": "trimmed",
            "step": self.step,
            "steps": 100,
            "phase": "waiting",
            "phase_seconds": self.waited_s,
            "exchange": 0,
            "sub_round": 0,
            "waiting": None,
            "links": [],
            "proofs": self.proofs,
            "waiting_for": [self.names[5]],
            "late": self.late,
            "connected": self.names[1:],
            "accuracy": 0.9012,
            "loss": 0.25,
            "faults": self.faults,
            "banned": [self.names[4]],
            "seconds": self.seconds,
            "finished": False,
        }

    def full_history(self, since):
        return {**self.history.snapshot(since), "evidence": self.proofs}

    def server(self, address="127.0.0.1:0"):
        return AdminServer(address, self.status, lambda: None, self.full_history)


def looking(browser, work, node=None):
    """Run `work` with a tab that shows a node's page."""
    node = node or Node()

    async def look():
        server = node.server()
        await server.start()
        try:
            async with tab(browser, f"http://{server.address}/") as page:
                await page.show("light")
                await page.until("document.querySelector('#time .main-svg, #time p') !== null")
                await work(page, server, node)
        finally:
            await server.stop()

    asyncio.run(look())


def table(page, selector):
    """The texts of a table's cells, a list for each row."""
    return page.js(
        f"[...document.querySelector('{selector}').rows].map(row => [...row.cells].map(cell => cell.innerText))"
    )


def test_page_shows_the_status_and_follows_it(browser):
    async def work(page, server, node):
        assert await page.text("#title") == "node0"
        assert "30 of 100" in await page.text("#now")
        assert "0.9012" in await page.text("#now")
        assert "cdcdcdcd, approved by node1, node2" in await page.text("#now")
        assert "from step 12 on" in await page.text("#setting")
        states = {row[0]: row[1] for row in (await table(page, "#peers"))[1:]}
        assert states == {
            "node0": "● this node",
            "node1": "✓ in step",
            "node2": "✓ in step",
            "node3": "… late",
            "node4": "✕ banned",
            "node5": "– silent",
            "node6": "! equivocated, proven",
        }
        rows = {row[0]: row for row in (await table(page, "#peers"))[1:]}
        assert [rows[name][2] for name in ("node1", "node5")] == ["100 %", "0 %"]
        assert float(rows["node6"][3].split()[0]) > 2 * float(rows["node1"][3].split()[0])
        assert "equivocated: it signed two vectors for step 7" in await page.text("#evidence")
        assert "bb" * 32 in await page.text("#evidence")
        for chart in ("loss", "accuracy", "distance", "excluded", "time"):
            assert await page.js(f"document.querySelectorAll('#{chart} .main-svg').length") > 0, chart
        assert await page.js("document.querySelector('#distance').data[1].z.length") == 7
        time = await page.js("document.querySelector('#time').data.map(one => [one.name, one.marker.color])")
        assert [name for name, _ in time] == [*PHASES, "idle", "waiting"], "a fixed order"
        assert len({colour for _, colour in time}) == len(time)
        node.go_on()
        await page.until("document.querySelector('#now').innerText.includes('31 of 100')")
        await page.until("document.querySelector('#distance').data[1].x.at(-1) === 30.5")
        # The proof heads the page until the network stalls.
        assert (await page.text("header h2")) == "Proven: node6 equivocated: it signed two vectors for step 7."
        shown = await page.js("[...document.querySelectorAll('#headlines code')].map(one => one.innerText)")
        assert shown == [node.proofs[0]["file"], node.proofs[0]["check"]]
        await page.js("window.command = document.querySelector('#headlines code')")
        node.waited_s, node.late = 75.0, [{**node.late[0], "peer": "node6"}]
        await page.until("document.querySelector('header h2').innerText.startsWith('Stalled: node0 has waited 75 s')")
        assert await page.js("command.isConnected"), "a reader can select the command while the page changes"
        assert (await page.js("document.querySelector('#news').textContent")).startswith("Stalled")
        assert page.errors == []

    looking(browser, work)


def test_member_that_stands_out_has_a_headline_with_its_removal_and_a_row(browser, without_plots):
    node, seen = Node(), account(book_of(scaled(30, members=2), n=7), harm=harm())
    node.status = lambda: Node.status(node) | {"account": seen}

    async def work(page, server, node):
        assert (await page.text("#headlines .stands h2")).startswith("Stands out: The model has suffered. node2 stands")
        assert await page.text("#headlines .stands code") == "p2pnode next propose HOME --kept best --remove node2"
        assert (await table(page, "#account-table"))[1:] == table_of(seen)["rows"]

    looking(browser, work, node)


def test_late_peer_is_shown_and_read_out_once(browser, without_plots):
    async def work(page, server, node):
        late = "node3, slot 29.0.0: waited 2.5 s, expected 0.5 s; last message: echo of slot 28.0.0, 3.0 s ago"
        assert await page.text("#troubles dd") == late
        assert await page.js("document.title") == "node6 proven. node3 late. node0: step 30 of 100"
        # A peer that is late again is not read out again; another one is.
        aloud = await page.js("document.querySelector('#late-news').textContent")
        assert aloud == f"Late: {late}"
        assert await page.js("document.querySelector('#late-news').getAttribute('role')") == "status"
        await page.js(
            "window.aloud = 0; new MutationObserver(() => window.aloud++)"
            ".observe(document.querySelector('#late-news'), {childList: true, characterData: true, subtree: true})"
        )
        was, node.late = node.late, []
        await page.until("!document.querySelector('#troubles').textContent")
        node.late = was
        await page.until("document.querySelector('#troubles').textContent.includes('node3')")
        assert await page.js("window.aloud") == 0
        node.late = [*was, {**was[0], "peer": "node1", "last_message": None}]
        await page.until("document.querySelector('#late-news').textContent.includes('node1')")
        assert (await page.text("#troubles")).endswith("no message yet")
        last = {"run_state": "stopped", "last_known": {"at": 1.0, "seconds": 5.0, "error": None}}
        server._status = lambda: node.status() | last
        await page.until("document.querySelector('#answer').textContent === 'Stopped.'")
        assert late in await page.text("#troubles")
        assert page.errors == []

    looking(browser, work)


@asynccontextmanager
async def answering(views):
    """Keep the testnet's view of these nodes fresh."""

    async def go_on():
        while True:
            for view in views:
                view.heard_at = time.monotonic()
            await asyncio.sleep(0.05)

    task = asyncio.create_task(go_on())
    try:
        yield
    finally:
        task.cancel()


def test_hanging_node_does_not_delay_the_page(browser, tmp_path, monkeypatch, without_plots):
    """A suspended process accepts connections but never answers."""
    monkeypatch.setattr(dashboard, "_NODE_TIMEOUT_S", 1e6)

    async def work():
        views = [NodeView(name, Home(tmp_path / name), honest=True) for name in NAMES[:2]]
        stopped = await asyncio.start_server(lambda reader, writer: asked.set(), "127.0.0.1", 0)
        node, asked = Node(), asyncio.Event()
        node.late = []
        server = node.server()
        await server.start()
        addresses = [f"127.0.0.1:{stopped.sockets[0].getsockname()[1]}", server.address]
        for view, address in zip(views, addresses, strict=True):
            view.home.path.mkdir()
            view.home.admin.write_text(address)
            view.status = {**node.status(), "name": view.name}
        views[0].heard_at -= 60
        async with answering(views[1:]), TestnetDashboard(views) as net, tab(browser, net.address, PATIENT) as page:
            await page.show("light")
            await asyncio.wait_for(asked.wait(), PATIENCE_S)
            await page.until("document.querySelector('#now-heading').textContent === 'Now at node1'")
            assert (await table(page, "#nodes"))[1][1].startswith("no answer for ")
            views[1].status["late"] = Node().late
            await page.until("document.querySelector('#troubles').textContent.includes('node3')")
            await page.choose("#observer", "node0")
            await page.until("document.querySelector('#now-heading').textContent === 'Last known state at node0'")
        stopped.close()
        await server.stop()

    asyncio.run(work())


@pytest.mark.nightly
def test_no_text_is_cut_off_with_64_members_of_which_10_are_proven(browser):
    async def work(page, server, node):
        await page.js("document.querySelectorAll('details').forEach(one => one.open = true)")
        for width in (1300, 400):
            await page.show("light", width)
            await page.until(f"!{CUT_OFF}.length")
        assert await page.js("document.querySelector('#headlines').innerText.split('verify-evidence').length") == 11
        await page.js("document.querySelector('#pause').click()")
        assert await page.js(f"document.querySelector('#peers').className = ''; {CUT_OFF}.length") > 0

    node = Node([f"university-hospital-{i}" for i in range(64)], steps=3)
    node.proofs = [proof(name) for name in node.names[54:]]
    node.late = [{**node.late[0], "peer": name} for name in node.names[30:]]
    looking(browser, work, node)


@pytest.mark.nightly
def test_controls_change_the_view(browser):
    async def work(page, server, node):
        assert await page.js("document.querySelector('#distance').data[1].z[0].length") == 60
        await page.choose("#span", "0")
        assert await page.js("document.querySelector('#distance').data[1].z[0].length") == 80
        await page.choose("#exchange", "1")
        assert "model" in await page.text("#distance-note")
        await page.choose("#exchange", "0")
        assert "gradient" in await page.text("#distance-note")
        assert not await page.js("document.querySelector('#distance-table').checkVisibility()")
        await page.click("section[aria-labelledby=distance-heading] summary")
        await page.until("document.querySelector('#distance-table').checkVisibility()")
        cells = await table(page, "#distance-table")
        assert cells[0][-1] == "step 79"
        assert cells[6][-1] == "missing"
        await page.click("#pause")
        await page.until("document.querySelector('#answer').innerText.includes('Paused')")
        node.go_on()
        await page.js(
            "{ const wait = setTimeout; window.turns = 0;window.setTimeout = (next) => wait(next, 5, window.turns++); }"
        )
        await page.until("window.turns > 1")  # pending requests are done
        asked = len(page.requests)
        await page.until("window.turns > 20")
        assert len(page.requests) == asked
        assert "80 of 100" in await page.text("#now")
        await page.click("#pause")
        await page.until("document.querySelector('#now').innerText.includes('81 of 100')")

    looking(browser, work, Node(recipe="jungle-rb", steps=80))


def test_answer_that_arrives_after_a_pause_does_not_hide_it(browser, without_plots):
    async def work(page, server, node):
        await page.js(
            "{ const ask = fetch, wait = setTimeout; window.fetch = (...given) => {"
            "  if (String(given[0]).includes('status')) document.querySelector('#pause').click();"
            "  return ask(...given); };"
            "window.polls = 0; window.setTimeout = (next, ms) => {"
            "  window.polls += next.name === 'pollStatus'; return wait(next, ms); }; }"
        )
        await page.until("window.polls > 2")
        assert await page.text("#answer") == "Paused."

    looking(browser, work, Node())


@pytest.mark.nightly
def test_unexamined_steps_are_left_out(browser):
    async def work(page, server, node):
        assert await page.js("document.querySelector('#distance').data[1].x") == [*np.arange(-0.5, 27, 3), 27.5]
        assert "10 of these 30 steps were examined, to limit this to 2 % of the time" in await page.text(
            "#distance-note"
        )
        rows = {row[0]: row for row in (await table(page, "#peers"))[1:]}
        assert [rows[name][2] for name in ("node1", "node5")] == ["100 %", "0 %"]

    looking(browser, work, Node(every=3))


LOADING = """
window.loading = (one, from) => new Promise((done, failed) => {
  Object.assign(one, { onload: done, onerror: failed, src: from });
  document.head.append(one);
});
"""


def test_page_contacts_only_its_own_server(browser):
    async def work(page, server, node):
        await page.until("document.querySelector('#distance').data[1].x.length > 0")
        own = f"http://{server.address}/"
        assert [address for address in page.requests if not address.startswith((own, "data:", "blob:"))] == []
        await until(lambda: f"{own}history?table&since=26" in page.requests)  # only steps that are new or may change

        received = []

        async def hear(request):
            received.append(request.path)
            return web.Response(text="", headers={"Access-Control-Allow-Origin": "*"})

        app = web.Application()
        app.router.add_get("/{what}", hear)
        runner = web.AppRunner(app)
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        other = f"http://127.0.0.1:{runner.addresses[0][1]}"
        ways = [
            f"fetch('{other}/fetch')",
            f"loading(new Image(), '{other}/image')",
            f"loading(document.createElement('script'), '{other}/script')",
            f"navigator.sendBeacon('{other}/beacon') || Promise.reject()",
            "eval('1')",
        ]
        await page.js(LOADING)
        for way in ways:
            code = f"Promise.resolve().then(() => {way}).then(() => 'went', () => 'refused')"
            assert await page.js(code) == "refused" or "beacon" in way
        assert await page.js(f"fetch('{own}status').then(() => 'went')") == "went"
        await runner.cleanup()
        assert received == []

    looking(browser, work)


@pytest.mark.nightly
def test_lost_connection_is_shown_until_the_node_answers_again(browser):
    async def work(page, server, node):
        await server.stop()
        await page.until("document.querySelector('#answer').classList.contains('lost')")
        assert "No answer from node0 since" in await page.text("#answer")
        assert "30 of 100" in await page.text("#now")  # the last status stays
        again = Node(steps=12).server(server.address)
        await again.start()
        try:
            await page.until("document.querySelector('#answer').innerText === 'Live.'")
            await page.until("document.querySelector('#now').innerText.includes('12 of 100')")
            # The history before the restart is dropped.
            await page.until("document.querySelector('#distance').data[1].z[0].length === 12")
        finally:
            await again.stop()

    looking(browser, work, Node(seconds=500))


def test_names_are_never_interpreted_as_markup(browser):
    evil = '<img src=x onerror="window.owned=1">'
    link = '<a href="http://example.com/">x</a><b>y</b>'

    async def work(page, server, node):
        assert [row[0] for row in await table(page, "#peers")][2:4] == [evil, link]
        assert evil in await page.text("#evidence")
        for within in ("#headlines", "#peers", "#graph", "#distance", "#excluded", "#evidence", "#now", "#loss"):
            found = await page.js(f"document.querySelectorAll('{within} :is(img, a, b, script)').length")
            assert found == 0, within
        ticks = await page.js("[...document.querySelectorAll('#distance .ytick text')].map(one => one.textContent)")
        assert link in ticks
        assert await page.js("window.owned") is None
        assert not any("example.com" in address or address.endswith("/x") for address in page.requests)

    looking(browser, work, Node(["me", evil, link, *NAMES[3:6], evil + "6"]))


CONTRAST = """
(() => {
  const part = (text) => text.match(/[0-9.]+/g).map(Number);
  const light = (rgb) => rgb.slice(0, 3).map((c) => c / 255)
    .map((c) => (c <= 0.04045 ? c / 12.92 : ((c + 0.055) / 1.055) ** 2.4))
    .reduce((sum, c, i) => sum + c * [0.2126, 0.7152, 0.0722][i], 0);
  const ground = (one) => {
    for (; one; one = one.parentElement) {
      const colour = part(getComputedStyle(one).backgroundColor);
      if (colour[3] !== 0) return colour;
    }
  };
  const found = [];
  for (const one of document.querySelectorAll("body *")) {
    const own = [...one.childNodes].some((node) => node.nodeType === 3 && node.textContent.trim());
    if (!own || !one.checkVisibility() || one.closest(".skip, noscript, option")) continue;
    const style = getComputedStyle(one);
    const ink = one instanceof SVGElement ? style.fill : style.color;
    const inside = one.closest("#graph .me") && one.classList.contains("sign");
    const within = inside ? part(getComputedStyle(one.previousSibling).fill) : ground(one);
    const [a, b] = [light(part(ink)), light(within)].sort((x, y) => y - x);
    found.push([(a + 0.05) / (b + 0.05), one.textContent.slice(0, 30), one.className.baseVal ?? one.className]);
  }
  return found.sort((x, y) => x[0] - y[0]);
})()
"""


@pytest.mark.nightly
def test_text_has_enough_contrast_and_the_peer_table_fits_common_screens(browser):
    async def work(page, server, node):
        for scheme in ("light", "dark"):
            await page.show(scheme)
            await page.until(f"matchMedia('(prefers-color-scheme: {scheme})').matches")
            await page.until("(document.querySelector('#answer').textContent === 'Live.')")
            await page.choose("#span", "60")  # redraws
            found = await page.js(CONTRAST)
            assert len(found) > 100
            assert found[0][0] >= 4.5, found[:5]
        assert "equivocated, proven" in await page.text("#peers")
        for width in (1024, 1280, 1920):
            await page.show("light", width)
            cut = "(table => table.scrollWidth - table.parentElement.clientWidth)(document.querySelector('#peers'))"
            assert await page.js(cut) <= 0, width

    looking(browser, work)


@pytest.mark.nightly
def test_page_is_accessible_by_screen_reader_and_keyboard(browser):
    async def work(page, server, node):
        assert await page.js("document.documentElement.lang") == "en"
        for landmark in ("header", "nav", "main", "footer"):
            assert await page.js(f"document.querySelectorAll('{landmark}').length") == 1
        heading = "document.getElementById(one.getAttribute('aria-labelledby'))?.textContent"
        words = "one.getAttribute('aria-label') || one.querySelector('title')?.textContent"
        assert await page.js(f"[...document.querySelectorAll('section')].every(one => {heading})")
        assert await page.js(f"[...document.querySelectorAll('[role=img]')].every(one => {words})")
        assert "node5 silent" in await page.js("document.querySelector('#graph title').textContent")
        assert await page.js("[...document.querySelectorAll('th')].every(one => one.scope)")
        assert await page.js("document.querySelector('#answer').getAttribute('role')") == "status"
        assert await page.js("[...document.querySelectorAll('select')].every(one => one.labels[0].textContent.trim())")
        reached = []
        for _ in range(12):
            await page.press("Tab", 9)
            reached.append(
                await page.js(
                    "document.activeElement.id || document.activeElement.className || document.activeElement.localName"
                )
            )
        assert reached[0] == "skip"
        assert {"span", "pause", "summary"} <= set(reached)
        await page.js("document.querySelector('#pause').focus()")
        await page.press(" ", 32)
        await page.until("document.querySelector('#pause').getAttribute('aria-pressed') === 'true'")
        # On a narrow screen only tables scroll sideways.
        await page.show("light", width=360)
        await page.until("document.documentElement.scrollWidth <= 360")

    looking(browser, work)


def test_tables_remain_without_plotly(browser, monkeypatch):
    async def work(page, server, node):
        assert "The tables have the same data" in await page.text("#distance")
        assert (await table(page, "#peers"))[7][0] == "node6"

    monkeypatch.setattr(page_module, "plotly_file", lambda: page_module.ASSETS / "missing.js")
    looking(browser, work)


@pytest.mark.nightly
def test_testnet_page_shows_every_node_and_its_view(browser, tmp_path, warm):
    async def work():
        served, views = {name: Node() for name in NAMES[:2]}, []
        servers = []
        for name in NAMES[:3]:
            home = Home(tmp_path / name)
            home.path.mkdir()
            views.append(NodeView(name, home, honest=name != "node2"))
        for name, view in zip(served, views, strict=False):
            node = served[name]
            node.history._me = NAMES.index(name)
            view.status = {**node.status(), "name": name}
            servers.append(node.server())
            await servers[-1].start()
            view.home.admin.write_text(servers[-1].address)
        async with answering(views), TestnetDashboard(views) as net, tab(browser, net.address) as page:
            await page.show("light")
            await page.until("document.querySelector('#time .main-svg') !== null")
            assert [row[:2] for row in (await table(page, "#nodes"))[1:]] == [
                ["node0", "waiting"],
                ["node1", "waiting"],
                ["node2 (Byzantine)", "starting"],
            ]
            assert await page.js("[...document.querySelector('#observer').options].map(one => one.value)") == NAMES[:2]
            await page.until("document.querySelector('#accuracy').data.length === 2")
            await page.choose("#observer", "node1")
            await page.until("document.querySelector('#graph .me text:last-child').textContent === 'node1'")
            # The history of a finished node comes from its home.
            served["node1"].go_on()
            views[1].home.history.write_text(json.dumps(served["node1"].full_history(0)))
            views[1].exit = 0
            await servers[1].stop()
            await page.until("document.querySelector('#distance').data[1].x.at(-1) === 30.5")
            await page.until("document.querySelector('#nodes').rows[2].innerText.includes('stopped')")
            assert page.errors == []
            await servers[0].stop()

    asyncio.run(work())
