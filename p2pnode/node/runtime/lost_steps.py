"""Counts the steps that a node skipped or discarded. A run fails if it lost most of them, or if it ends ruined.

Skipped steps fail no run whose model is certified: the peers took them.

Any recipe's worker calls `begin` and `complete` for each step, and `discard` between them. The counts outlast restarts
and changes of the network. A run that loses nothing writes no file.
"""

from collections.abc import Callable
from pathlib import Path
from typing import Annotated

from pydantic import Field, NonNegativeInt

from p2pnode.config.settings import Settings
from p2pnode.legacy.formats import WORK
from p2pnode.monitoring.situation.state import Advice
from p2pnode.node.runtime.model_checks import AGAINST_DIVERGENCE
from p2pnode.node.runtime.spans import Spans, extended
from p2pnode.storage.json_records import load_json, save_json

_BYTES_MAX = 4096


class _Saved(Settings):
    network: str
    first_step: NonNegativeInt
    next_step: NonNegativeInt
    skipped: NonNegativeInt
    discarded: NonNegativeInt
    diverged: bool
    ruined: bool = False
    missed: list[Annotated[list[NonNegativeInt], Field(min_length=2, max_length=2)]] | None = None


class WorkRecord:
    """The lost steps of one node.

    Args:
        path: keeps the counts.
        network: `Genesis.first_network`. Counts of another network are ignored.
        first_step: of the present network, where a joiner begins.

    Attributes:
        missed: the skipped steps; None if they are not all known.
        exclusion: returns the advice for this node if its peers have refused it, which explains skipped steps.
        first_remedy: the words that come before the usual remedy for a divergence.
        salvaged: a sentence that says what is left of a failed run. It ends the `failure`.

    Raises:
        ConfigError: if the file is damaged, or a later release wrote it.
    """

    def __init__(self, path: Path, network: bytes, first_step: int) -> None:
        self._path = path
        self._network = network.hex()
        self._first_step = self._next_step = first_step
        self._loaded = False
        self.skipped = self.discarded = 0
        self.missed: Spans | None = ()
        self._diverged = self._ruined = self._vouched = False
        self._in_a_row = 0
        self._flaw: str | None = None
        self._discarded_step = -1
        self.first_remedy = ""
        self.salvaged: str | None = None
        self.exclusion: Callable[[], Advice | None] = lambda: None
        saved = load_json(_Saved, WORK, path, "delete it; the node then forgets which steps it lost", _BYTES_MAX)
        if saved is not None and saved.network == self._network:
            self._first_step, self._next_step = saved.first_step, saved.next_step
            self._loaded = True
            self.skipped, self.discarded, self._diverged = saved.skipped, saved.discarded, saved.diverged
            self._ruined = saved.ruined
            if saved.skipped:
                self.missed = tuple((first, last) for first, last in saved.missed) if saved.missed else None

    def resume(self, reached: int, *, trained: bool) -> None:
        """The node was in this step when it last stopped. Without a `trained` model, it may be a joiner."""
        self._next_step = max(self._next_step, reached)
        if trained and not self._loaded:
            self._first_step = 0

    @property
    def taken(self) -> int:
        """The steps that the node completed, discarded ones included."""
        return self._next_step - self._first_step - self.skipped

    @property
    def is_ruined(self) -> bool:
        """Whether training from the present model gives updates that are not finite."""
        return self._ruined

    def absence(self, window: int) -> int:
        """The most steps in a row that the node missed of the latest `window`. A late start is no absence."""
        later = [(first - 1, last) for first, last in self.missed or () if first - 1 > self._first_step]
        return max([0, *(end - max(begin, self._next_step - window) for begin, end in later)])

    def begin(self, step: int) -> None:
        """The node works on this step. It skipped all earlier ones that it has not completed."""
        if step > self._next_step:
            self.skipped += step - self._next_step
            self.missed = extended(self.missed, self._next_step + 1, step)
            self._next_step = step
            self._save()

    def discard(self, step: int) -> None:
        """The node's update of this step, or the aggregate, was unusable."""
        self._discarded_step = step

    def judge_round(self, step: int, updates: int, counted: int) -> None:
        """Before `complete`, with a common model: so many of the round's updates had local steps, and counted.

        The model is ruined if training from it failed here, and most members had no update either. A single site's bad
        batch does not suffice, and neither do f members that abstain. A later round can clear the verdict.
        """
        if step >= self._next_step and (2 * counted >= updates or step == self._discarded_step):
            self._judge(ruined=2 * counted < updates)

    def judge_step(self, step: int, exploded: Callable[[], bool] = lambda: False) -> None:
        """Before `complete`, where the node cannot see whether its peers' updates were finite.

        The model is ruined if training from it fails, and either its weights have `exploded`, or that happens more
        often in a row than in all earlier steps.
        """
        if step < self._next_step:
            return
        earlier = self.discarded - self._in_a_row
        self._in_a_row = self._in_a_row + 1 if step == self._discarded_step else 0
        self._judge(ruined=self._in_a_row > 0 and (self._ruined or self._in_a_row > max(1, earlier) or exploded()))

    def reject(self, flaw: str | None) -> None:
        """The final model has this flaw, as cause and remedy. Each start of a finished node finds it again."""
        self._flaw = self._flaw or flaw

    def vouch(self) -> None:
        """A quorum has signed the final model. Each start of a finished node finds that again."""
        self._vouched = True

    def diverge(self) -> None:
        """The node's model misses steps, and its recipe cannot bring it the peers' model."""
        if not self._diverged:
            self._diverged = True
            self._save()

    def complete(self, step: int) -> None:
        """The node adopts the outcome of this step. A step that it repeats after a restart counts once."""
        self.begin(step)
        if step == self._next_step:
            self._next_step += 1
            if step == self._discarded_step:
                self.discarded += 1
                self._save()

    @property
    def failure(self) -> str | None:
        """Cause and remedy, if the run so far is no success."""
        if (found := self._failure()) is None:
            return None
        found = found.replace(AGAINST_DIVERGENCE, self.first_remedy + AGAINST_DIVERGENCE)
        return found if self.salvaged is None else f"{found}. {self.salvaged}"

    @property
    def has_diverged(self) -> bool:
        """Whether the run has failed because of its model, which is then of no use."""
        return AGAINST_DIVERGENCE in (self._failure() or "")

    def _failure(self) -> str | None:
        steps = self._next_step - self._first_step
        lost, owed = (self.discarded, self.taken) if self._vouched else (self.skipped + self.discarded, steps)
        if self._diverged and not self._vouched:
            return (
                "this node's model missed steps, and its network exchanges only gradients, so it is not the peers' "
                "model. Remedy: take a peer's export. Networks that this release makes exchange models, too"
            )
        if 2 * lost <= owed:
            ruined = f"training diverged: this node's last update was not finite. Remedy: {AGAINST_DIVERGENCE}"
            return ruined if self._ruined else self._flaw
        remedy = AGAINST_DIVERGENCE if self._vouched or self.discarded > self.skipped else self._against_skipping()
        return f"this node skipped {self.skipped} and discarded {self.discarded} of {steps} steps. Remedy: {remedy}"

    def _against_skipping(self) -> str:
        """A slow node skips a few steps again and again. One long gap is an absence, for which no patience waits."""
        longest = max((last - first + 1 for first, last in self.missed or ()), default=0)
        remedy = "it is slower than its peers, so let the network wait with --patience"
        if (excluded := self.exclusion()) is not None:
            remedy = f"{excluded.cause}: {excluded.remedy}"
        elif 2 * longest > self.skipped:
            remedy = "start it within its peers' start_wait_s, and keep it running and connected"
        return f"{remedy}. Its saved model is trained only if they took these steps: see their results"

    def _judge(self, *, ruined: bool) -> None:
        if ruined != self._ruined:
            self._ruined = ruined
            self._save()

    def _save(self) -> None:
        saved = _Saved(
            network=self._network,
            first_step=self._first_step,
            next_step=self._next_step,
            skipped=self.skipped,
            discarded=self.discarded,
            diverged=self._diverged,
            ruined=self._ruined,
            missed=None if self.missed is None else [list(span) for span in self.missed],
        )
        save_json(self._path, WORK, saved.model_dump())
