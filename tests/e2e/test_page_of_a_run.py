"""A real testnet loses a node, is ruined, and rolls back. Its pages say what the terminal says, also on a phone."""

import asyncio
import json
import os
import signal
import subprocess
import sys
from contextlib import contextmanager

import pytest

from p2pnode.config.site.home import Home
from tests.browser import CUT_OFF, PATIENT, chromium, tab
from tests.loopback import until
from tests.p2pnode.monitoring.test_tensorboard import series

pytestmark = pytest.mark.nightly

ROUNDS = 12

TASK = """
import time
from pathlib import Path

import torch

import p2pnode

X = torch.randn(600, 4, generator=torch.Generator().manual_seed(0))


def optimizer(module):
    sgd = torch.optim.SGD(module.parameters(), 0.1)

    schedule = torch.optim.lr_scheduler.LambdaLR(sgd, lambda step: 1 if step < 8 else 30)

    def before_step(stepping, *_):
        while schedule.last_epoch == 5 and not Path(__file__).with_name("go").exists():
            time.sleep(0.1)
        stepping.param_groups[0]["maximize"] = stepping.param_groups[0]["lr"] > 0.5

    sgd.register_step_pre_hook(before_step)
    return sgd, schedule


def model():
    return torch.nn.Linear(4, 2)


train, test = ((x, (x.sum(1) > 0).long()) for x in (X, -X))
task = p2pnode.task(model, train, torch.nn.functional.cross_entropy, test=test, optimizer=optimizer)
"""

CURVE = "(({x, y}) => x.map((step, i) => [step, y[i]]))(document.querySelector('%s').data.find(one => %s))"


@contextmanager
def running(*words):
    """Runs a command. Its standard error is part of its output."""
    command = [sys.executable, "-m", "p2pnode", *map(str, words)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
        try:
            yield process
        finally:
            process.terminate()
            process.communicate()


def address_of(process):
    return next(word for line in process.stdout for word in line.split() if word.startswith("http://"))


def shows(page, selector, words):
    return page.until(f"document.querySelector('{selector}')?.innerText.includes({json.dumps(words)})")


async def fits(page, name):
    for width in (390, 1280):
        await page.show("light", width)
        await page.until(f"!{CUT_OFF}.length")
    assert "`" not in await page.text("body"), name


async def ends_ruined(page, selector, trace="true"):
    await page.until(f"document.querySelector('{selector}')?.data?.some(one => one.x.at(-1) === {ROUNDS})")
    curve = dict(await page.js(CURVE % (selector, f"one.x.at(-1) === {ROUNDS} && {trace}")))
    assert curve[ROUNDS] < 0.5 < 0.8 < max(curve.values())


async def reports(browser, out, after):
    for folder, chart in ((out, "#accuracy"), (out / "node1", "#own-accuracy")):
        async with tab(browser, (folder / "report.html").as_uri()) as page:
            await ends_ruined(page, chart)
            assert after in await page.text("#rows" if folder == out else "#facts")
            await fits(page, f"report of {folder.name}")


async def restarted(browser, dead, call):
    def misses_peers():
        status = json.loads(call("status", dead.path, "--json")[1] or "{}")
        return status.get("run_state") == "running" and status["waiting_for"]

    with running("run", dead.path):
        await until(misses_peers)
    with running("status", dead.path, "--page") as server:
        async with tab(browser, address_of(server), PATIENT) as page:
            await shows(page, "#answer", "Stopped.")
            await fits(page, "stopped")
            printed = "".join(call("status", dead.path)[1].replace("│", "").replace("`", "").split())
            assert "no link" in await page.text("#troubles")
            for text in await page.js("[...document.querySelectorAll('#troubles dd')].map(one => one.innerText)"):
                assert "".join(text.split()) in printed
            with running("run", dead.path) as node:
                await shows(page, "#answer", "Live.")
                assert "does not run" not in await page.text("#headlines")
                assert node.poll() is None


@pytest.mark.parametrize("recipe", ["consensus", "trimmed"])
def test_pages_follow_a_death_a_ruin_and_a_rollback(tmp_path, call, warm, recipe):
    (task := tmp_path / "job.py").write_text(TASK)
    out, unit = tmp_path / "net", "round" if recipe == "consensus" else "step"
    dead, home = Home(out / "node0"), Home(out / "node1")
    options = f"--task={task}:task --recipe={recipe} --nodes=5 --attack=sign-flip --local-steps=1 --steps={ROUNDS}"
    options += f" --out={out} --tensorboard={tmp_path / 'board'}" + " --score-every=1" * (recipe == "consensus")

    async def live(browser, testnet):
        async with tab(browser, address_of(testnet), PATIENT) as page:
            await shows(page, "#now", f"5 of {ROUNDS}")
            async with tab(browser, f"http://{home.admin.read_text().strip()}/", PATIENT) as own:
                await shows(own, "#answer", "Live.")
                os.kill(int(dead.lock_owner_pid()), signal.SIGKILL)
                await shows(own, "#troubles", "so its node has stopped or moved. Remedy: start it again")
                await fits(own, "lost peer")
                await page.call("Page.bringToFront")
                await shows(page, "#headlines", "Stopped: node0 does not run.")
                await shows(page, "#now-heading", "Now at node1")
                await fits(page, "dead observer")
                for one in (page, own):  # A browser all but stops the timers of a hidden tab.
                    await one.js("window.wait = setTimeout; window.due = []; setTimeout = (...all) => due.push(all)")
                    await one.until("due.some(([next]) => next.name === 'pollStatus')")
                (tmp_path / "go").touch()
                await until(lambda: testnet.poll() is not None)
                for one, end in ((page, "3 of 4 honest nodes have finished"), (own, "node1 has finished")):
                    await one.call("Page.bringToFront")
                    await shows(one, "#headlines", end)
                    await one.js("setTimeout = wait; due.forEach((all) => setTimeout(...all))")
                    await until(lambda one=one: any("ERR_CONNECTION_REFUSED" in str(each) for each in one.errors))
                    await at_the_end(one, end)

    async def at_the_end(page, name):
        await shows(page, "#headlines", "Rolled back: node1: ")
        await ends_ruined(page, "#accuracy")
        await fits(page, name)
        assert await page.text("#answer") == "Finished."
        assert final_score() in await page.text("#now")

    def final_score():
        return f"{json.loads(home.result.read_text())['accuracy']:.4f} after {unit} {kept()}"

    def kept():
        result = json.loads(home.result.read_text())
        return result["kept_step"] or result["scores"]["best"]["round"]

    async def afterwards(browser):
        with running("status", home.path, "--page") as server:
            async with tab(browser, address_of(server), PATIENT) as page:
                await at_the_end(page, "stored")
        await reports(browser, out, f" after {unit} {kept()}")

    (tmp_path / "chromium").mkdir()
    with chromium(tmp_path / "chromium") as browser:
        with running("testnet", "--page", *options.split()) as testnet:
            asyncio.run(live(browser, testnet))
        printed = call("status", home.path)[1]
        assert (printed.startswith("rolled back   node1: "), final_score() in printed) == (True, True)
        assert [step for step, _ in series(tmp_path / "board" / "node1")["kept/accuracy"]] == [kept()]
        assert [call("report", folder)[0] for folder in (out, home.path)] == [0, 0]
        asyncio.run(afterwards(browser))
        asyncio.run(restarted(browser, dead, call))
