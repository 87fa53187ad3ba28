"""The page on changes of members runs as written, with every hospital behind NAT."""

import json
import re
import shlex
import shutil

import pytest
from safetensors.numpy import load

from p2pnode.config.genesis import Genesis
from p2pnode.storage.homes.runs import Runs
from tests.commands import PATIENCE_S
from tests.consortium import Consortium, invitations, short_names, write_table
from tests.e2e.test_tutorials import commands
from tests.nat import Nat, needs_nat
from tests.quotations import form
from tests.test_docs import ROOT

pytestmark = pytest.mark.nightly


PAGE = ROOT / "docs" / "operate" / "members.md"

SITES = {name: number for number, name in enumerate(("north", "south", "east", "west", "city", "lake", "hill"), 1)}

_SITE = re.compile(rf"(?<![a-z])(?:{'|'.join(SITES)})(?![a-z])")
_DIGEST = re.compile(r"\b[0-9a-f]{8,}\b")
_ABRIDGED_NAME = re.compile(r"\b[a-z2-7]{5}-…")


class Reader(Consortium):
    """Types the page's commands in their order, each at the site that it names first."""

    def __init__(self, start, folder, nat):
        super().__init__(start, folder)
        self._nat, self._left, self._typed = nat, commands(PAGE), []
        self._copied = {}  # a pattern of the page → what an earlier command has printed for it
        self.members = []
        self.models = {name: [] for name in SITES}  # of each run that the home has finished

    def type(self, beginning):
        """Start the page's next command."""
        line, shown = self._next(beginning)
        self._typed.append((command := self._start(line), shown))
        return command

    def type_at(self, names, beginning):
        """Start the page's next command at each of these sites. The page shows it for one of them."""
        line, shown = self._next(beginning)
        started = {name: self._start(_SITE.sub(name, line)) for name in names}
        self._typed.append((started[_SITE.search(line)[0]], shown))
        return list(started.values())

    def relay(self):
        relay = self.type("relay")
        place, token = relay.wait_for(r"(ws://\S+/)(\S+)\s").groups()
        self._copied[re.escape(f"{place}…")] = place + token
        return relay

    def invite(self, beginning):
        inviter = self.type(beginning)
        self._copied |= {f"p2pnode1_{name}_…": text for name, text in invitations(inviter).items()}
        return inviter

    def copy_proposal(self, inviter):
        self._copied[_DIGEST.pattern] = inviter.ends().wait_for(r"members approve HOME (\w+)")[1]

    def others(self, *names):
        return [name for name in self.members if name not in names]

    def train(self, *agreeing):
        """Once these commands have ended with one network, run it at all members."""
        assert len(short_names(*agreeing)) == 1
        self.finish(self.type_at(self.members, "run"))

    def finish(self, nodes):
        """All members train in every round, certify one model, and still have their earlier ones."""
        model = self.certified_model(self.members, dict(zip(self.members, nodes, strict=True)))
        for name in self.members:
            assert model not in self.models[name]
            self.models[name].append(model)
            runs = Runs(self.home(name))
            assert [run.files.model.read_bytes() for run in runs.all] == self.models[name]
            genesis = Genesis.load(runs.present.files.genesis)
            assert (genesis.f, genesis.recipe.secure_aggregation, genesis.keep_best) == (1, True, True)
            assert set(self.keys(name)) == set(self.result(name)["included"]) == set(self.members)

    def result(self, name):
        return json.loads(self.home(name).result.read_bytes())

    def check_page(self):
        """No command is left, and each has printed the lines that the page shows."""
        assert self._left == []
        for command, shown in self._typed:
            output = command.out + command.err
            assert [line for line in shown if _form(line) not in _form(output)] == [], output
            assert "previous.network" not in output

    def _next(self, beginning):
        line, shown = self._left.pop(0)
        assert line.startswith(f"p2pnode {beginning} ")
        return line, shown

    def _start(self, line):
        words = [self._filled(word) for word in shlex.split(line)[1:]]
        site = None if words[0] == "relay" else _SITE.search(line)[0]
        if words[0] == "join" or words[:2] == ["next", "approve"]:
            words.append("--yes")
        if words[0] == "run" and "compare" not in (text := self.home(site).config.read_text(encoding="utf-8")):
            # Training alone would take most of the time, and a slow machine needs a longer grace.
            settings = f"compare = false\nshutdown_grace_s = {PATIENCE_S}\n"
            self.home(site).config.write_text(text + settings, encoding="utf-8")
        where = SITES.get(site, "public")
        return self.start(*words, namespace=self._nat.namespace(where), environment=self._nat.environment(where))

    def _filled(self, word):
        return next((text for pattern, text in self._copied.items() if re.fullmatch(pattern, word)), word)


def _form(text):
    return form(_DIGEST.sub("0", _ABRIDGED_NAME.sub("0", text)).replace(" MB", " kB"))


@pytest.fixture
def page(forks, tmp_path):
    for name, number in SITES.items():
        write_table(tmp_path / f"{name}.csv", number)
    with Nat(len(SITES)) as nat, forks.within(tmp_path) as start:
        yield Reader(start, tmp_path, nat)


@needs_nat
def test_six_events_take_one_command_at_each_site_and_keep_all_runs(page):
    relay = page.relay()
    page.members = ["north", "south", "east", "west", "city"]
    page.train(page.invite("invite"), *page.type_at(page.others("north"), "join"))

    # A site joins between two runs.
    page.members.append("lake")
    proposer = page.invite("next propose")
    page.train(proposer, page.type("join"), *page.type_at(page.others("north", "lake"), "next approve"))

    # A site joins a finished run.
    shorter = page.models["south"][-1]
    steps = page.genesis("south").training.steps
    inviter, joining = page.invite("members invite"), page.type("join")
    page.copy_proposal(inviter)
    nodes = [page.type("run")]
    for approving in page.type_at(page.others("north"), "members approve"):
        approving.ends()
    for name in page.members:
        page.models[name].pop()  # the run goes on
    nodes += page.type_at(page.others("north"), "run")
    joining.ends()
    page.members.append("hill")
    page.finish([*nodes, page.type("run")])
    assert Runs(page.home("south")).home_of(2, steps).model.read_bytes() == shorter

    # A site has lost its home.
    keys = page.keys("south")
    shutil.rmtree(page.home("east").path)
    page.models["east"].clear()
    proposer = page.invite("next propose")
    page.train(proposer, page.type("join"), *page.type_at(page.others("north", "east"), "next approve"))
    assert [name for name, key in page.keys("south").items() if key != keys[name]] == ["east"]

    # The founder leaves.
    shutil.rmtree(page.home("north").path)
    page.members.remove("north")
    proposer = page.type("next propose")
    proposer.wait_for("waiting for")
    page.train(proposer, *page.type_at(page.others("south"), "next approve"))

    # The relay moves.
    relay.kill()
    page.relay()
    for moving in page.type_at(page.members, "members relay"):
        moving.ends()

    # New rows arrive.
    last = load(page.models["south"][-1])
    for name in page.members:
        table = page.folder / f"{name}.csv"
        write_table(more := page.folder / "more.csv", 1 + SITES[name] % 7, rows=60)
        rows = more.read_text(encoding="utf-8").partition("\n")[2]
        table.write_text(table.read_text(encoding="utf-8") + rows, encoding="utf-8")
    proposer = page.type("next propose")
    proposer.wait_for("waiting for")
    page.train(proposer, *page.type_at(page.others("south"), "next approve"))
    for name in page.members:
        start = load(page.home(name).start.read_bytes())
        assert start.keys() == last.keys()
        assert all((last[key] == weights).all() for key, weights in start.items())
        assert page.result(name)["samples"]["has"] == 180
    evaluated = json.loads(page.start("evaluate", "south", "--run=4", "--json").ends().out)
    assert page.result("south")["scores"]["rounds"][0]["own"]["loss"] == pytest.approx(evaluated["loss"])

    page.type("runs").ends()
    page.check_page()
