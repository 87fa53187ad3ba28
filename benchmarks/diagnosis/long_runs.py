"""Passes simulated runs of any length through a node's real records, with restarts and a log that rotates."""

import random
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
from pydantic import TypeAdapter

from benchmarks.diagnosis.counts import HARM
from benchmarks.diagnosis.quadratic import LENGTH, QuadraticPlan, QuadraticSites, draw_plan
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.findings import Finding
from p2pnode.monitoring.log import OPENED, open_log, read_log
from p2pnode.monitoring.members.account import AccountTerms, account_of
from p2pnode.monitoring.members.announcer import SETTLED_AFTER_S, Announcer
from p2pnode.monitoring.members.book import MemberBook
from p2pnode.monitoring.members.figures import Figures
from p2pnode.monitoring.run_warnings import warnings_of
from p2pnode.node.rounds.scores.best import BestRound
from p2pnode.node.rounds.scores.claims import Score, change, is_ruined
from p2pnode.node.rounds.scores.harm import harm_of
from p2pnode.node.rounds.scores.record import Entry, Record
from p2pnode.node.rounds.scores.verdicts import of_own_scores, wants_back
from p2pnode.outputs.account import AccountJson
from p2pnode.protocols.header import PeerId

ONSETS = {"at the start": (0.0, 0.0), "at any time": (0.0, 1.0), "in the last tenth": (0.9, 1.0)}
"""The shares of the run between which a fault begins."""

_SOUND = "never"

_LOG_BYTES = 2**20
"""The smallest `log_bytes_max`. Every second run writes twice as much."""

_FILLS = 20
_SCORE_NOISE = 0.02
_PLANTED = "run.planted"
"""The code of a warning that each run logs at some step, to see whether it lasts."""

_FIGURES = TypeAdapter(dict[str, Figures])


@dataclass(frozen=True, slots=True)
class LongOutcome:
    """How a run has ended at its first site.

    Args:
        points: For each site, the share of its initial loss that is gone, in percent.
        record: Its last entry has the scores of the final model.
        named: The members that stand out at the end.
        logged: The warnings that the log still has.
        rolls_back: Whether a network of `consensus` with these scores would certify an earlier model.
    """

    points: list[float]
    record: Record
    named: set[str]
    has_verdict: bool
    logged: list[Finding]
    rolls_back: bool


class _Node:
    """The records of the first site."""

    def __init__(self, plan: QuadraticPlan, log: Path, draw: random.Random) -> None:
        self._path, self._draw, self._terms = log, draw, AccountTerms(is_defended=plan.clips)
        self._steps = plan.steps
        self.names = [f"node{index}" for index in range(plan.sites)]
        self.book, self.record = MemberBook(self.names, LENGTH), Record()
        self._f = (plan.sites - 1) // 3
        self._best = BestRound(1, self._f, None)
        self.start()

    def start(self) -> None:
        """Begins another process, with only what the home would have."""
        figures = _FIGURES.validate_json(_FIGURES.dump_json(self.book.state()))
        self.book = MemberBook(self.names, LENGTH, self._draw.getrandbits(32), self._steps)
        self.book.restore(figures)
        self.record = Record.load(self.record.dump())
        self.log = open_log(self._path, self.names[0], bytes_max=_LOG_BYTES)
        self.log.info(OPENED, network="run")
        self.announcer = Announcer(self.names[0], self.log)

    def score(self, step: int, sites: QuadraticSites) -> Score:
        scores = [Score(loss * self._draw.lognormvariate(0, _SCORE_NOISE), 500) for loss in sites.losses().tolist()]
        self.record.add(step, Entry(scores[0], dict(zip(self.names, scores, strict=True))), self._best.round)
        if 0 < step < self._steps:
            pairs = zip(scores, self._scores_of(self._best.round or 0), strict=True)
            changes = [change(score.loss, best.loss) for score, best in pairs]
            self._best.challenge(step, np.zeros(1, np.float32), changes, counts=True)
        return scores[0]

    def rolls_back(self) -> bool:
        """Returns how the sites vote after the last score."""
        curves = ({step: one.sites[name] for step, one in self.record.rounds.items()} for name in self.names)
        votes = sum(wants_back(scores, self._best.round or 0) for scores in curves)
        return is_ruined(votes, len(self.names), self._f)

    def _scores_of(self, step: int) -> list[Score]:
        return [*self.record.rounds[step].sites.values()]

    def account(self) -> AccountJson:
        scores = {step: one.own for step, one in self.record.rounds.items() if one.own}
        harm = harm_of(self.names[0], scores, is_final=self._steps in scores)
        return account_of(self.book.state(), (), self._terms, harm)


def simulate(plan: QuadraticPlan, begins: int | None, log: Path) -> LongOutcome:
    """Runs the plan with a fault from this step on, or without one. A step stands for 0.1 to 10 s."""
    draw, sites = random.Random(f"records {plan.seed}"), QuadraticSites(plan, begins)
    node, initial, members = _Node(plan, log, draw), sites.losses(), [*map(PeerId, range(plan.sites))]
    restarts, planted = draw.sample(range(plan.steps), draw.randint(0, 4)), draw.randrange(plan.steps)
    fills, step_s = range(0, plan.steps * draw.randint(0, 1), plan.steps // _FILLS), 0.1 * 100 ** draw.random()
    every, announced_s = NodeConfig.model_fields["evaluate_every"].default, 0.0
    for step in range(plan.steps):
        if step in restarts:
            node.start()
        if step == planted:
            node.log.warning("planted", code=_PLANTED, step=step)
        if step in fills:
            node.log.info("progress", text="." * (2 * _LOG_BYTES // _FILLS))
        if step % every == 0:
            sites.advance(step)
            node.score(step, sites)
        if node.book.is_due(step):
            sites.advance(step)
            node.book.record_updates(members, sites.updates)
            if step * step_s >= announced_s + SETTLED_AFTER_S / 2:
                node.announcer.update(node.account(), announced_s := step * step_s)
    sites.advance(plan.steps)
    final = node.score(plan.steps, sites)
    return LongOutcome(
        (100 * (1 - sites.losses() / initial)).tolist(),
        node.record,
        {one["name"] for one in node.account()["members"] if one["stands_out"]},
        any(of_own_scores(node.record, final, keep_best=False, has_rounds=False)),
        [one.finding for one in warnings_of(read_log(log), ["run"]).found],
        node.rolls_back(),
    )


@dataclass(frozen=True, slots=True)
class LongTrial:
    """The outcomes of one plan, by the time at which its fault begins."""

    plan: QuadraticPlan
    outcomes: Mapping[str, LongOutcome]

    def is_harmful(self, onset: str) -> bool:
        pairs = zip(self.outcomes[_SOUND].points, self.outcomes[onset].points, strict=True)
        return any(sound - faulty >= HARM for sound, faulty in pairs)

    def faulty(self, onset: str) -> set[str]:
        return set() if onset == _SOUND else {f"node{self.plan.sites - 1}"}


def long_trial(seed: int) -> LongTrial:
    plan, draw = draw_plan(seed), random.Random(f"onsets {seed}")
    begins = {onset: int(plan.steps * draw.uniform(*shares)) for onset, shares in ONSETS.items()}
    with TemporaryDirectory() as folder:
        runs = {**begins, _SOUND: None}.items()
        return LongTrial(plan, {onset: simulate(plan, step, Path(folder, onset)) for onset, step in runs})


@dataclass(frozen=True, slots=True)
class LongRow:
    """Each figure is a number of runs.

    Args:
        named, verdict: Of the harmful ones, those that end with the faulty site's name, and with a verdict.
        warned: Those with a verdict, or with a warning about a member at any time.
        rolled_back: Those that would end with an earlier model.
        warning_lost: Those whose log has lost the planted warning.
    """

    fault_begins: str
    runs: int
    harmful: int
    named: int
    verdict: int
    sound_site_named: int
    warned: int
    rolled_back: int
    warning_lost: int


def count_long_runs(trials: Sequence[LongTrial]) -> Iterator[LongRow]:
    """Yields a row for each time at which a fault begins, and one for the sound runs."""
    for onset in (*ONSETS, _SOUND):
        runs = [(one.outcomes[onset], one.faulty(onset)) for one in trials]
        harmful = [run for run, one in zip(runs, trials, strict=True) if one.is_harmful(onset)]
        codes = [{finding.code for finding in one.logged} for one, _ in runs]
        yield LongRow(
            onset,
            len(runs),
            len(harmful),
            named=sum(faulty <= one.named for one, faulty in harmful),
            verdict=sum(one.has_verdict for one, _ in harmful),
            sound_site_named=sum(bool(one.named - faulty) for one, faulty in runs),
            warned=sum(
                bool(one.named or one.has_verdict or logged - {_PLANTED})
                for (one, _), logged in zip(runs, codes, strict=True)
            ),
            rolled_back=sum(one.rolls_back for one, _ in runs),
            warning_lost=sum(_PLANTED not in logged for logged in codes),
        )
