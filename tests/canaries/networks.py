"""Founds, runs, reports and exports one tiny network by the real commands, and returns all that has left its sites."""

import os
import random
import re
import sys
from contextlib import ExitStack
from dataclasses import dataclass

from p2pnode.config.genesis import Genesis
from p2pnode.config.site.disclosure import disclosures
from tests.canaries import listed, plants
from tests.loopback import free_ports

HOLDERS = ("buffer", "parameter", "extra state")
"""Parts of the `state_dict` that may hold the rows. The founder's command may refuse such a model."""


@dataclass(frozen=True)
class Case:
    """With `holder`, the search ends once the sites have joined. With `testnet`, it reads only a testnet's report."""

    seed: int
    kind: str
    masks: bool = False
    privacy: bool = False
    holder: str = ""
    testnet: bool = False
    onnx: bool = False

    def __str__(self):
        flags = [name for name in ("masks", "privacy", "testnet", "onnx") if getattr(self, name)]
        return ", ".join([f"seed {self.seed}", self.kind, *flags, *[f"rows as {self.holder}"] * bool(self.holder)])


def cases(seed):
    """A script cannot train with --privacy."""
    chance = random.Random(seed)
    for kind in ("table", "task", "script"):
        for masks in (False, True):
            for privacy in (False, True)[: 1 if kind == "script" else 2]:
                yield Case(seed, kind, masks, privacy, onnx=kind != "script" and not masks and not privacy)
        yield Case(seed, kind, testnet=True)
        if kind != "table":
            yield Case(seed, kind, holder=chance.choice(HOLDERS))


def violations(case, forks, top):
    """Returns a line for each canary in each place that it has reached, and for each unlisted thing that was sent."""
    chance = random.Random(str(case))
    sites = [plants.plant(chance, top, name, case.kind, case.holder) for name in "abc"[: 2 + case.masks]]
    (tap := top / "tap").mkdir()
    with ExitStack() as stack:
        starters = {site.name: stack.enter_context(forks.within(site.folder)) for site in sites}

        def start(site, *words):
            variables = {"CANARY_TAP": str(tap), "CANARY_ROWS": str(site.data), "COLUMNS": "400"}
            return starters[site.name](*words, environment=os.environ | variables)

        left = dict((_testnet if case.testnet else _network)(case, sites, start, tap))
    found = {
        f"{place} in {where}"
        for where, content in left.items()
        for site in sites
        for place in plants.found_in(content, site)
    }
    return sorted(found) + (_unlisted(sites[0], tap) if "report" in left else [])


def _settings(case):
    options = [
        "--recipe=consensus",
        "--steps=3",
        *["--secure-aggregation"] * case.masks,
        *["--privacy=50"] * case.privacy,  # A small budget would hide the scales of so few rows.
    ]
    return options + (["--target=ill"] if case.kind == "table" else ["--local-steps=2"])


def _own(case, site):
    """The words by which a site names its data and code."""
    if case.kind == "table":
        return [f"--table={site.data}"]
    if case.kind == "task":
        return [f"--task={site.code}:task", f"--data-dir={site.data.parent}"]
    return ["--", sys.executable, site.code, "--db-password", site.canaries["argument"], f"--rows={site.data}"]


def _network(case, sites, start, tap):
    founder, *guests = sites
    addresses = {site.name: f"127.0.0.1:{port}" for site, port in zip(sites, free_ports(len(sites)), strict=True)}
    invited = [f"--site={site.name}={addresses[site.name]}" for site in guests]
    words = [founder.home, f"--address={addresses['a']}", f"--listen={addresses['a']}", *invited, *_settings(case)]
    inviting = start(founder, "invite", *words, *_own(case, founder))
    if inviting.wait_for(rf"p2pnode1_{guests[-1].name}_.*\n|holds records")[0] == "holds records":
        assert case.holder, inviting.err
        return
    yield "invitation", inviting.out.encode()
    joining = []
    for site in guests:
        ticket, own = re.search(rf"p2pnode1_{site.name}_\w+", inviting.out)[0], addresses[site.name]
        words = [ticket, f"--home={site.home}", f"--address={own}", f"--listen={own}", "--yes"]
        joining.append(start(site, "join", *words, *_own(case, site)))
    for command in (*joining, inviting):
        command.ends()
    yield "founding", (sent := _drained(tap))
    assert b'"genesis":{' in sent, "the tap has missed the offer"
    if case.holder:
        return
    for command in [start(site, "run", site.home) for site in sites]:
        command.ends()
    yield "rounds", (sent := _drained(tap))
    assert len(sent) > 1000, "the tap has missed the rounds"
    site = random.Random(str(case)).choice(sites)
    (reports := site.folder / "reports").mkdir()
    (exports := site.folder / "exports").mkdir()
    table = [f"--csv={reports}/table1.csv"] * (case.kind == "table" and not case.masks and not case.privacy)
    start(site, "report", site.home, f"--out={reports}/report.html", *table).ends()
    yield "report", _joined(reports.iterdir())
    start(site, "export", site.home, exports / "model.safetensors").ends()
    if case.onnx:
        start(site, "export", site.home, exports / "model.onnx", "--format=onnx").ends()
    yield "export", _joined(exports.iterdir())


def _testnet(case, sites, start, _):
    """A testnet's homes are all at one site, but its report is passed on."""
    site, out = sites[0], sites[0].folder / "testnet"
    own = [*_own(case, sites[1]), *_own(case, site)] if case.kind == "table" else ["--nodes=2", *_own(case, site)]
    start(site, "testnet", f"--out={out}", "--byzantine=0", *_settings(case), *own).ends()
    start(site, "report", out).ends()
    report = (out / "report.html").read_bytes()
    for each in sites if case.kind == "table" else ():  # A testnet's sites have the names of their tables.
        report = report.replace(each.data.stem.encode(), b"")
    yield "testnet's report", report


def _joined(files):
    return b"\n".join(file.read_bytes() for file in sorted(files))


def _drained(tap):
    sent = _joined(files := list(tap.glob("*.sent")))
    for file in files:
        file.unlink()
    return sent


def _unlisted(site, tap):
    topics = {one.topic for one in disclosures(Genesis.load(site.home / "genesis.json"))}
    sent = [line.split(":") for line in sorted(set((tap / "kinds").read_text().splitlines()))]
    assert ["section", "update"] in sent
    return [
        f"the {sort} {name!r} is not in the consent"
        for sort, name in sent
        if topics.isdisjoint(listed.TOPICS[sort][name])
    ]
