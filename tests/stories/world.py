"""The sites of a story, what their owners know, and how they give commands."""

import json
import random
import re
import shutil
import time
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path

from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import Home
from tests.loopback import free_ports
from tests.stories.faults import STRUCK

PATIENCE_S = 120.0
"""Only a command that hangs takes so long."""


class Violation(Exception):
    """Its text begins with the name of the invariant."""


def require(true, invariant, text, *jobs):
    if not true:
        raise Violation("\n\n".join([f"{invariant}: {text}", *map(str, jobs)]))


@dataclass(frozen=True)
class Terms:
    """What the members agree on."""

    members: tuple[str, ...]
    f: int = 0
    masks: bool = False
    epsilon: float | None = None
    keep_best: bool = False
    columns: tuple[str, ...] = ("age",)

    @classmethod
    def of(cls, genesis):
        return cls(
            tuple(sorted(member.name for member in genesis.members)),
            genesis.f,
            bool(genesis.recipe.secure_aggregation),
            genesis.training.privacy,
            bool(genesis.keep_best),
            tuple(column.name for column in genesis.training.data.columns),
        )

    def __str__(self):
        flags = {"masks": self.masks, f"ε = {self.epsilon}": self.epsilon, "keep-best": self.keep_best}
        return ", ".join([" ".join(self.members), f"f = {self.f}", *filter(flags.get, flags), "+".join(self.columns)])

    @property
    def possible(self):
        return len(self.members) > (4 if self.masks else 3) * self.f and not (self.keep_best and self.epsilon)


@dataclass
class State:
    """A home at one time, and what it should then hold.

    Args:
        files: by their paths in the home.
        policy: the owner's lines in `node.toml`.
        exports: the bytes of each finished run, by its number and steps.
        remembered: the networks in `Site.sent` of which the home has a record.
    """

    files: dict[str, bytes] = field(default_factory=dict)
    policy: dict = field(default_factory=dict)
    exports: dict = field(default_factory=dict)
    remembered: frozenset = frozenset()

    @property
    def genesis(self):
        text = self.files.get("genesis.json")
        return text and Genesis.model_validate_json(text)


@dataclass
class Site:
    """An owner with its data, who outlasts its homes.

    Args:
        state: as the last check found it.
        backups: its earlier states, the latest last.
        sent: what it has really spent in each network, by (network, key); None without noise.
        forgot: for each way in which its home has lost records, the code of the note, and whether an owner has seen it.
        old_records: whether its `privacy.json` is from a backup.
    """

    name: str
    folder: Path
    state: State = field(default_factory=State)
    backups: list[State] = field(default_factory=list)
    sent: dict = field(default_factory=dict)
    forgot: dict[str, bool] = field(default_factory=dict)
    old_records: bool = False

    @property
    def home(self):
        return Home(self.folder / self.name)

    @property
    def table(self):
        return self.folder / f"{self.name}.csv"

    @property
    def genesis(self):
        return Genesis.load(self.home.genesis) if self.home.genesis.exists() else None

    def read(self):
        top = self.home.path
        return {str(path.relative_to(top)): path.read_bytes() for path in top.rglob("*") if path.is_file()}

    def write(self, files):
        for name, content in files.items():
            (path := self.home.path / name).parent.mkdir(0o700, parents=True, exist_ok=True)
            path.touch(0o600)
            path.write_bytes(content)

    def lose(self, code):
        shutil.rmtree(self.home.path)
        self.state, self.old_records = State(), False
        if self.sent and code:
            self.forgot[code] = False

    def configure(self, **settings):
        """Edit `node.toml`; None removes an entry."""
        lines = self.home.config.read_text(encoding="utf-8").splitlines()
        kept = [line for line in lines if line.partition(" =")[0] not in settings]
        added = [f"{key} = {json.dumps(value)}" for key, value in settings.items() if value is not None]
        self.home.config.write_text("\n".join([*kept, *added, ""]), encoding="utf-8")

    def add_rows(self, chance, rows):
        lines = [] if self.table.exists() else ["age,pulse,ill\n"]
        for _ in range(rows):
            age, pulse = chance.gauss(0, 1), chance.gauss(0, 1)
            lines.append(f"{age:.3f},{pulse:.3f},{'yes' if age + pulse + chance.gauss(0, 1) > 0 else 'no'}\n")
        with self.table.open("a", encoding="utf-8") as file:
            file.writelines(lines)


class Job:
    """A command of an owner, who repeats it after a crash, or once the disk has room again."""

    def __init__(self, driver, site, words, fault):
        self.site, self.words, self._driver = site, [str(word) for word in words], driver
        self.before = site and site.read()
        self.attempts, self.stopped, self.repeats = [driver.start(self.words, fault)], False, True

    @property
    def struck(self):
        return STRUCK in self.attempts[0].err

    @property
    def code(self):
        """None while it runs."""
        code = self.attempts[-1].code
        if code and len(self.attempts) == 1 and self.struck and self.repeats and not self.stopped:
            self.attempts.append(self._driver.start(self.words))
            return None
        return code

    @property
    def text(self):
        return "".join(attempt.out + attempt.err for attempt in self.attempts)

    def stop(self):
        if not self.stopped and self.attempts[-1].code is None:
            self.stopped = True
            self.attempts[-1].stop()

    def __str__(self):
        head = f"$ p2pnode {' '.join(self.words)}  -> {[attempt.code for attempt in self.attempts]}"
        tails = (line for one in self.attempts for line in (one.out + one.err).splitlines()[-8:])
        return "\n".join([head, *(f"    {line[:500]}" for line in tails)])


class World:
    """Args:
        driver: runs the owners' commands.
        inspector: runs those by which the invariants look at a home.

    Attributes:
        terms: the last that all members have approved.
        run: the state of their run: "approved", "paused", "finished", or "abandoned" for a reason that the docs give.
        weights: the file of their initial weights by its name, if they have any.
        fault: the site and the fault that its next command meets.
        jobs: those since the last check.
    """

    def __init__(self, seed, folder, driver, inspector):
        self.chance, self.folder, self._driver, self._inspector = random.Random(seed), folder, driver, inspector
        self.sites, self.terms, self.run, self.genesis = {}, None, None, None
        self.fault, self.jobs, self.told, self.counts = None, [], [], Counter()
        self.relay = self.url = None
        self.weights, self.rows_changed = {}, False

    @property
    def members(self):
        return [self.sites[name] for name in self.terms.members]

    def tell(self, text):
        self.told.append(text)

    def new_site(self):
        site = Site(name := f"s{len(self.sites)}", self.folder)
        site.add_rows(self.chance, 40)
        self.sites[name] = site
        return site

    def move_relay(self):
        self.close()
        port = free_ports(1)[0]
        self.relay = Job(
            self._driver, None, ["relay", self.folder / f"relay-{port}", f"--listen=127.0.0.1:{port}"], None
        )
        self.url = self.wait_for(self.relay, r"(ws://\S+)\n")[1]

    def start(self, site, *words):
        fault = None
        if self.fault is not None and self.fault[0] is site:
            fault, self.fault = self.fault[1], None
        self.jobs.append(job := Job(self._driver, site, words, fault))
        return job

    def do(self, site, *words):
        self.finish([job := self.start(site, *words)])
        return job

    def inspect(self, *words):
        job = Job(self._inspector, None, words, None)
        job.attempts[0].thread.join(PATIENCE_S)
        self.finish([job])
        return job

    def wait_for(self, job, pattern):
        """The first match in its output; None if it ends without."""
        self.until(lambda: job.code is not None or re.search(pattern, job.text), job)
        return re.search(pattern, job.text)

    def finish(self, jobs):
        """Wait for all. If one fails, the other owners press Ctrl-C. Returns those that failed by themselves."""

        def ended():
            codes = [job.code for job in jobs]
            return None not in codes or any(codes)

        self.until(ended, *jobs)
        self.stop(jobs)
        return [job for job in jobs if job.code and not job.stopped]

    def stop(self, jobs):
        for job in jobs:
            job.stop()
        self.until(lambda: all(job.code is not None for job in jobs), *jobs)

    def until(self, true, *jobs):
        deadline = time.monotonic() + PATIENCE_S
        while not true():
            require(time.monotonic() < deadline, "nothing hangs", f"no end within {PATIENCE_S:g} s", *jobs)
            time.sleep(0.03)

    def close(self):
        self.stop([*self.jobs, *filter(None, [self.relay])])
