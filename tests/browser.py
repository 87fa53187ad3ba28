"""Controls a headless chromium over its debugging protocol."""

import asyncio
import json
import os
import shutil
import subprocess
import time
from contextlib import asynccontextmanager, contextmanager, suppress
from pathlib import Path

import aiohttp
import pytest

PATIENCE_S = 60.0  # only for failing tests

FLAGS = (
    "--headless",
    "--no-sandbox",  # root cannot use one
    "--disable-gpu",
    "--disable-quic",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--no-first-run",
    "--hide-scrollbars",
    "--remote-debugging-port=0",
)

PATIENT = "AbortSignal.timeout = () => new AbortController().signal;"
"""With this script, a page waits for each answer without a limit."""

CUT_OFF = """
(() => {
  const found = [], page = { left: 0, right: document.documentElement.clientWidth, top: -Infinity, bottom: Infinity };
  const texts = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT);
  for (let text; (text = texts.nextNode()); ) {
    const own = text.parentElement;
    if (!text.data.trim() || !own.checkVisibility() || own.closest(".skip, .unseen, #js-plotly-tester")) continue;
    const range = document.createRange();
    range.selectNode(text);
    const frames = [page];
    for (let one = own; one; one = one.parentElement) {
      const clips = getComputedStyle(one).overflowX !== "visible";
      if (clips || one.matches("section, article, svg, td, th, dd")) frames.push(one.getBoundingClientRect());
      if (one.matches("g.legend")) frames.push(one.querySelector(".bg").getBoundingClientRect());
    }
    const outside = (box) => (frame) => Math.max(
      frame.left - box.left, box.right - frame.right, frame.top - box.top - 2, box.bottom - frame.bottom - 2) > 1;
    if ([...range.getClientRects()].some((box) => box.width && frames.some(outside(box)))) {
      found.push(`${own.closest("[id]").id}: ${text.data}`);
    }
  }
  return found;
})()
"""
"""Lists each visible text that leaves the window, its card, its cell, its plot, or a box that scrolls."""


@contextmanager
def chromium(folder: Path):
    """The debugging address of a new browser. Skips the test if there is none."""
    program = next(
        (path for name in ("chromium", "chromium-browser", "google-chrome") if (path := shutil.which(name))), ""
    )
    if not program:
        pytest.skip("no browser here. Remedy: apt-get install chromium")
    port_file = folder / "DevToolsActivePort"
    environment = {**os.environ, "HOME": str(folder)}
    command = [program, *FLAGS, f"--user-data-dir={folder}", "about:blank"]
    process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, env=environment)
    try:
        deadline = time.monotonic() + PATIENCE_S
        while not (port_file.exists() and len(port_file.read_text().split()) == 2):
            if process.poll() is not None or time.monotonic() > deadline:
                pytest.skip(f"{program} does not start here, exit code {process.poll()}")
            time.sleep(0.05)
        yield f"http://127.0.0.1:{port_file.read_text().split()[0]}"
    finally:
        process.terminate()
        process.wait(PATIENCE_S)


class Tab:
    """One tab, with the URLs that it requested and the errors in its console."""

    def __init__(self, socket):
        self._socket = socket
        self._calls = {}
        self.requests = []
        self.errors = []

    async def call(self, method, **parameters):
        number = len(self._calls)
        self._calls[number] = asyncio.get_running_loop().create_future()
        await self._socket.send_json({"id": number, "method": method, "params": parameters})
        return await asyncio.wait_for(self._calls[number], PATIENCE_S)

    async def listen(self):
        async for frame in self._socket:
            event = json.loads(frame.data)
            if "id" in event:
                self._calls[event["id"]].set_result(event.get("result", event))
            elif event["method"] == "Network.requestWillBeSent":
                self.requests.append(event["params"]["request"]["url"])
            elif event["method"] == "Runtime.exceptionThrown":
                self.errors.append(event["params"]["exceptionDetails"])
            elif event["method"] == "Log.entryAdded" and event["params"]["entry"]["level"] == "error":
                self.errors.append(event["params"]["entry"]["text"])

    async def js(self, expression):
        """Evaluate an expression, and await a promise."""
        options = {"awaitPromise": True, "returnByValue": True, "allowUnsafeEvalBlockedByCSP": False}
        result = await self.call("Runtime.evaluate", expression=expression, **options)
        assert "exceptionDetails" not in result, result
        return result["result"].get("value")

    async def until(self, expression):
        deadline = time.monotonic() + PATIENCE_S
        while not await self.js(expression):
            assert time.monotonic() < deadline, f"not within {PATIENCE_S:g} s: {expression}"
            await asyncio.sleep(0.05)

    async def text(self, selector):
        return await self.js(f"document.querySelector({json.dumps(selector)}).innerText")

    async def click(self, selector):
        """Click at the element's position."""
        await self.js(
            f"window.one = document.querySelector({json.dumps(selector)}); one.scrollIntoView({{block: 'center'}})"
        )
        box = await self.js("one.getBoundingClientRect().toJSON()")
        x, y = box["x"] + box["width"] / 2, box["y"] + box["height"] / 2
        for kind in ("mousePressed", "mouseReleased"):
            await self.call("Input.dispatchMouseEvent", type=kind, x=x, y=y, button="left", clickCount=1)

    async def press(self, key, code):
        for kind in ("keyDown", "keyUp"):
            text = {"text": key} if len(key) == 1 and kind == "keyDown" else {}
            await self.call("Input.dispatchKeyEvent", type=kind, key=key, windowsVirtualKeyCode=code, **text)

    async def choose(self, selector, value):
        where = f"document.querySelector({json.dumps(selector)})"
        await self.js(f"{where}.value = {json.dumps(value)}; {where}.dispatchEvent(new Event('change'))")

    async def show(self, scheme, width=1280, height=1000):
        """Set the window size and colour scheme."""
        await self.call(
            "Emulation.setDeviceMetricsOverride", width=width, height=height, deviceScaleFactor=1, mobile=False
        )
        await self.call("Emulation.setEmulatedMedia", features=[{"name": "prefers-color-scheme", "value": scheme}])


@asynccontextmanager
async def tab(browser, address, first=""):
    """A tab at this URL. The script `first` runs before the page's own."""
    async with aiohttp.ClientSession() as session:
        async with session.put(f"{browser}/json/new?about:blank") as answer:
            made = await answer.json()
        async with session.ws_connect(made["webSocketDebuggerUrl"], max_msg_size=0) as socket:
            one = Tab(socket)
            listening = asyncio.create_task(one.listen())
            try:
                for domain in ("Network", "Runtime", "Log", "Page"):
                    await one.call(f"{domain}.enable")
                await one.call("Page.addScriptToEvaluateOnNewDocument", source=first)
                await one.call("Page.navigate", url=address)
                yield one
            finally:
                listening.cancel()
                with suppress(asyncio.CancelledError):
                    await listening
        async with session.get(f"{browser}/json/close/{made['id']}"):
            pass
