"""Lets a network judge its own model. `fit`, tasks, tables and `attach` all use this.

A round starts from the common model θ. If a score is due, each site measures θ on its held-out data before it trains,
and appends the score to its update. So scores are signed and agreed like updates, and all nodes decide on the same
list while they still hold θ. After training come up to three closing rounds:

1. `choosing`: the last model meets the best one. With `keep_best`, the winner is the model to export. With `rollback`
   alone, the last model stays unless most sites find it much worse.
2. `pooling`, if the model has buffers or frozen weights: see `FinalModel`.
3. `exporting`: the sites score the model as it is exported.

A network that shares no scores has only the second. Its sites still score the model for themselves.

In the third, a site that the run leaves out sends its `validation`. That score may be of other rows than its earlier
ones, so it is kept apart from them, from the mean of all sites, and from every verdict.

A site compares only scores of the same data. Data and code may change between two `Examiner`s, as at any restart. So
a new one scores the best model again. Verdicts leave out earlier scores if that model, or the final one, gets another
score than it had, or if the number of samples has changed.

The members decide as if a site with an invalid score had not scored, unless the model
`has_diverged`. Such a score is shared and shown all the same. It is no baseline: the site scores the best model again.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pnode.arrays.vectors import Vector
from p2pnode.config.data_schema import TABLE_TASK
from p2pnode.config.genesis import Genesis
from p2pnode.config.scoring import EARLY_ROUNDS, default_interval
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.node.rounds.scores import verdicts
from p2pnode.node.rounds.scores.best import BestRound
from p2pnode.node.rounds.scores.claims import (
    TRAILER_BYTES,
    WORST,
    Claim,
    Score,
    compared_changes,
    decode,
    encode,
    has_diverged,
    is_ruined,
    votes_for_rollback,
    weighted_change,
)
from p2pnode.node.rounds.scores.examiner import Examiner, TrainerExaminer
from p2pnode.node.rounds.scores.record import Entry, Record
from p2pnode.node.rounds.scores.verdicts import ModelVerdict
from p2pnode.outputs.scores import ScoresJson
from p2pnode.protocols.committee import one_honest_quorum
from p2pnode.protocols.header import PeerId, Slot
from p2pnode.protocols.rounds.plan import CLOSING, TRAINING
from p2pnode.storage.cold_vectors import Allocate, in_memory
from p2pnode.training.learner import Learner
from p2pnode.training.tasks.registry import TASKS

FLATTERING = "This round was chosen on the same data, so its scores are flattering. Test it on other data."

ROLLED_BACK = "Most sites found the last model much worse, so the network has rolled back to this round."

_LAST, _EARLIER, _UNOPPOSED = range(3)
"""The model to export: the last one; or an earlier one, which has beaten it or lacks enough of its scores."""

_RECORD, _CLOSED = "scores", "closing_scores"
"""Names in a checkpoint."""


@dataclass(frozen=True)
class Terms:
    """How a site scores. Fields without a description are as in the genesis.

    Args:
        names, me: of all members, and of this one.
        shares: whether this site reveals its scores.
        on_the_way: whether it scores before the end.
        own_code: whether the model is the user's, and not of a table or a built-in task.
        private: whether the network has privacy.
        left_out: the name of the member whose scores are shown, but choose no best round and stop no run.
        newton: whether Newton's method fits the model.
    """

    names: Sequence[str]
    me: str
    f: int
    first_step: int
    steps: int
    score_every: int
    keep_best: bool = False
    stop_after: int | None = None
    shares: bool = True
    on_the_way: bool = True
    own_code: bool = False
    private: bool = False
    left_out: str | None = None
    newton: bool = False
    rollback: bool = False

    @classmethod
    def of(cls, genesis: Genesis, config: NodeConfig) -> Terms:
        return cls(
            [member.name for member in genesis.members],
            config.name,
            genesis.f,
            genesis.first_step,
            genesis.training.steps,
            genesis.score_every or 0,
            genesis.keep_best,
            genesis.stop_after,
            config.share_scores and genesis.training.privacy is None,  # No noise covers scores.
            config.evaluate_every > 0 or genesis.keep_best or genesis.rollback,
            genesis.training.task not in (TABLE_TASK, *TASKS),
            genesis.training.privacy is not None,
            genesis.left_out_name,
            bool(genesis.training.newton),
            genesis.rollback,
        )


class Scoreboard:
    """One node's part. In each round, its `ScoresSection` calls `examine`, takes the `trailer`, and later `apply`.

    Args:
        pools: whether the network has the round of `FinalModel`.
        measured: receives each of this site's scores of the common model, with its round.
        timed: surrounds each measurement.
        allocate: makes the vector of the best model.
        keep: is called while the learner has a common model that is worth keeping, with its round, this site's score,
            and the best round so far.

    Attributes:
        every: rounds between two scores.
        best: None without `keep_best` and `rollback`.
        pooling: the kind of the round of `FinalModel`, if there is one.
        exported: this site's score of the exported model, on all its held-out data.
        validation: its score of that model on the rows that did not train it, if the run leaves this site out.
        summary: all scores as JSON. It is replaced, never changed, so any thread may read it.
    """

    def __init__(
        self,
        terms: Terms,
        learner: Learner,
        examiner: Examiner,
        *,
        pools: bool,
        measured: Callable[[int, Score], None] = lambda _step, _score: None,
        timed: Callable[[], AbstractContextManager[object]] = nullcontext,
        allocate: Allocate = in_memory,
        keep: Callable[[int, Score | None, int | None], None] = lambda _step, _score, _best: None,
    ) -> None:
        self._terms, self._learner, self._examiner = terms, learner, examiner
        self._measured, self._timed, self._keep = measured, timed, keep
        self._names, self._steps, self._shared = terms.names, terms.steps, terms.score_every > 0
        self._voters = len(terms.names) - (terms.left_out is not None)
        self.every = terms.score_every or default_interval(terms.steps)
        self.best: BestRound | None = None
        chooses = terms.keep_best or terms.rollback
        if chooses:
            self.best = BestRound(learner.length, terms.f, terms.stop_after, allocate)
        self._choosing = CLOSING if chooses else None
        self.pooling = CLOSING + chooses if pools else None
        self._exporting = CLOSING + chooses + pools if self._shared else None
        self._closed = np.zeros(1 + TRAILER_BYTES * len(self._names) if self._shared else 0, np.uint8)
        """The model to export, and each member's trailer on the exported model."""
        self.record = Record()
        self.exported: Score | None = None
        self.validation: Claim | None = None
        self._own: Score | None = None
        self._own_at_best: Score | None = None
        """The whole score of which `Record.at_best` has the loss, if this scoreboard has seen it."""
        self._began: tuple[int, tuple[int, float] | None] = 0, None
        """The examiner's first round, and `at_best` as the previous one left it."""
        self._publish(Slot(0))

    @property
    def trailers(self) -> dict[int, int]:
        """The bytes that follow the body in each kind of round, if any do."""
        kinds = (TRAINING, self._choosing, self._exporting) if self._shared else ()
        return {kind: TRAILER_BYTES for kind in kinds if kind is not None}

    @property
    def exported_round(self) -> int:
        """The round whose model is exported, once that is chosen."""
        return self._steps if self.best is None or not self._closed[0] else self.best.round or 0

    @property
    def shares(self) -> bool:
        """Whether this site sends its scores to the members."""
        return self._shared and self._terms.shares

    @property
    def keeps_best(self) -> bool:
        return self._terms.keep_best

    @property
    def best_round(self) -> int | None:
        """The round of the best model so far, if the network follows that."""
        return None if self.best is None else self.best.round

    @property
    def stop_at(self) -> int | None:
        """The step at which the scores want this network to end. Thread-safe."""
        step = None if self.best is None else self.best.stopped_after
        return None if step is None or step < self._terms.first_step else step + 1

    @property
    def final_claims(self) -> dict[str, Score]:
        """The agreed scores of the exported model on held-out data. A member that is left out has none."""
        return {name: claim.score for name, claim in self._closing_claims().items() if name != self._terms.left_out}

    def _closing_claims(self) -> dict[str, Claim]:
        claims = (self._decode(row.tobytes()) for row in self._closed[1:].reshape(-1, TRAILER_BYTES))
        return {name: claim for name, claim in zip(self._names, claims, strict=False) if claim is not None}

    def _decode(self, trailer: bytes) -> Claim | None:
        own = self.exported or self._own or self.record.initial
        return decode(trailer, () if own is None else own.metrics)

    def is_due(self, step: int) -> bool:
        """Whether this site scores the model after so many rounds."""
        return self._terms.on_the_way and self.stop_at is None and self._is_scored(step)

    def _is_scored(self, step: int) -> bool:
        is_early = self._terms.rollback and step < self.every and step in EARLY_ROUNDS
        return step % self.every == 0 or step == self._terms.first_step or is_early

    def lacks_own(self, step: int) -> bool:
        return self.is_due(step) and self.record.rounds.get(step, Entry()).own is None

    # A round.

    def examine(self, slot: Slot, model: Vector) -> None:
        """Score the learner's model if that is due. `model` is θ."""
        step, kind, self._own = slot.step, slot.exchange, None
        self._begin(step)
        chooses = kind == self._choosing and (self.keeps_best or self.best_round is not None)
        if chooses or (kind == TRAINING and self.is_due(step)):
            self._note(step, self._score(step))
            if kind == TRAINING:
                self._keep(step, self._own, self.best_round)
            if self._own is not None:
                self._recall_best(model)
        elif kind == self.pooling and self._learner.norm_layers:
            self.record.unpooled = self._score(step)
        elif kind == self._exporting and self._is_left_out:
            self._validate()
        elif kind == self._exporting:
            self._own = self.exported = self._score(step, whole=True)

    def trailer(self, slot: Slot, *, trained: bool) -> bytes:
        """What follows the body of the node's payload."""
        step, at_best = slot.step, self.record.at_best
        if slot.exchange == TRAINING:
            self._note(step, self._examiner.handed_in(step))
            if trained and step == self._steps - 1:
                with self._timed():
                    self.record.local = self._examiner.local_score(step)
        if slot.exchange not in self.trailers:
            return b""
        claim = self.validation if slot.exchange == self._exporting and self._terms.shares else None
        if self._own is not None and self._terms.shares:
            compared = self.best is not None and at_best is not None and at_best[0] == self.best.round
            claim = Claim(self._own, weighted_change(self._own, at_best[1]) if at_best and compared else None)
            if not self._own.is_valid and self._had_valid_score():
                claim = claim._replace(change=WORST)
            if slot.exchange == self._choosing and compared and not self.keeps_best:
                claim = claim._replace(much_worse=self._is_much_worse_than_best(self._own))
        return encode(claim)

    def apply(self, slot: Slot, trailers: Mapping[PeerId, bytes], model: Vector) -> bool:
        """Take a round's agreed trailers, before θ moves. Returns whether a checkpoint should follow."""
        step, best = slot.step, self.best
        if slot.exchange == self._exporting:
            for member, trailer in trailers.items():
                self._closed[1:].reshape(-1, TRAILER_BYTES)[member] = np.frombuffer(trailer, np.uint8)
            return False
        claims = {self._names[member]: claim for member, one in trailers.items() if (claim := self._decode(one))}
        own = self._record(step, {name: claim.score for name, claim in claims.items()})
        counted = [claim for name, claim in claims.items() if name != self._terms.left_out]
        is_best = False
        if best is not None and slot.exchange == self._choosing and best.round is not None:
            self._closed[0] = self._choice(best, counted)
        elif best is not None and slot.exchange == TRAINING and self.stop_at is None and (step or self.keeps_best):
            is_best = best.challenge(step, model, self._changes(counted), counts=step % self.every == 0)
        if best is not None and is_best:
            self.record.kept = step if best.keep_own(self._learner) else None
            self._set_baseline(step, own)
        if claims:
            self._publish(slot)
        return is_best and best is not None and bool(best.own)  # no peer can supply these after a crash

    def closed(self, slot: Slot) -> None:
        """After `apply` in a closing round of scores."""
        if slot.exchange == self._choosing:
            self.resume(Slot(slot.step, slot.exchange + 1))

    def resume(self, position: Slot) -> None:
        """The learner has θ of this round. Give it the best model, if the network has chosen that to export."""
        if self.best is not None and self._closed[0]:
            self._keep(self._steps, self.record.rounds.get(self._steps, Entry()).own, self.best.round)
            self.best.load(self._learner, with_own=self.record.kept == self.best.round)
        self._publish(position)

    def conclude(self, position: Slot, known_loss: object = None) -> Score | None:
        """Score the exported model, unless that is done. Returns its score on the data of the earlier ones.

        Args:
            known_loss: of that model in the site's result, if the node had finished before.
        """
        self.exported = self.exported or self._score(self._steps, whole=True)
        if self._is_left_out and self.validation is None:
            self._validate()
        if not self._examiner.has_begun and self.exported and _differs(self.exported.loss, known_loss):
            self.record.begin_anew(self._steps + 1)
        self._publish(position, final=True)
        earlier = next((entry.own for entry in self.record.comparable().rounds.values() if entry.own), None)
        if self.exported is None or earlier is None or earlier.samples == self.exported.samples:
            return self.exported
        return self._score(self._steps)

    def verdicts(self, exported: Score | None) -> list[ModelVerdict]:
        """On the exported model, of which this is the score from `conclude`."""
        record, found = self.record, list[ModelVerdict]()
        claims = {name: score for name, score in self.final_claims.items() if name != self._terms.me}
        comparable, own_code, script = record.comparable(), self._terms.own_code, self._learner.entry
        if exported is not None:
            found += verdicts.of_own_scores(
                comparable,
                exported,
                keep_best=self.keeps_best or self.exported_round < self._steps,
                own_code=own_code,
                private=self._terms.private,
                newton=self._terms.newton,
                entry=script,
            )
        found = found or list(verdicts.of_claims(comparable, claims, self._terms.f))
        if not self.keeps_best and self.exported_round < self._steps:
            found.insert(0, verdicts.rolled_back(record, self.exported_round, self._steps))
            if self._learner.personal is not None and self.exported_round != record.kept:
                found.append(verdicts.lacks_personal_layers(self.exported_round))
        if self.keeps_best:
            step = None if self.best_round is None else self.exported_round
            if step == 0 and not found:
                found.append(verdicts.INITIAL)
            mixed = self._learner.personal is not None and step not in (None, self._steps, record.kept)
            found += verdicts.of_the_choice(
                record, self._terms.f, step, unopposed=self._closed[0] == _UNOPPOSED, mixed=mixed, entry=script
            )
            sizes = {entry.own.samples for entry in record.rounds.values() if entry.own}
            if script is not None and len(sizes) > 1 and not self._examiner.measures:
                found.append(verdicts.other_data(script))
        if self.exported is not None and not self._terms.newton:  # A study may rightly find no effect.
            found += verdicts.of_answers(self.exported.like_constant, found)
        if exported is None and not claims and self.exported_round not in record.rounds:
            found.append(verdicts.not_checked(script))
        return found

    # The state.

    def common(self) -> dict[str, NDArray[Any]]:
        """Its part of the common state."""
        return {**({} if self.best is None else self.best.common()), _CLOSED: self._closed}

    def own_state(self) -> dict[str, NDArray[Any]]:
        """What else a checkpoint needs."""
        return {_RECORD: np.frombuffer(self.record.dump(), np.uint8), **({} if self.best is None else self.best.own)}

    def restore(self, tensors: dict[str, NDArray[Any]], *, same_network: bool) -> None:
        """Take `own_state` from a checkpoint. The closing rounds of a previous network count for nothing."""
        if _RECORD in tensors:
            self.record = Record.load(tensors.pop(_RECORD).tobytes())
        if self.best is not None:
            self.best.restore_own(tensors)
        if self._shared and not same_network:
            tensors[_CLOSED] = np.zeros_like(self._closed)
        if not same_network and self._terms.first_step < self._steps:
            self.record.local = self.record.unpooled = None

    def _begin(self, step: int) -> None:
        """Before a new examiner's first score. One that cannot score the best model again must trust the old score."""
        if self._examiner.has_begun:
            return
        self._examiner.has_begun, self._began = True, (step, self.record.at_best)
        self.record.repeat_from(step)
        if self._examiner.measures:
            self.record.at_best = None

    def _choice(self, best: BestRound, claims: Sequence[Claim]) -> int:
        """Returns which model the network exports, by the agreed claims on the last one."""
        if self.keeps_best:
            return {True: _LAST, False: _EARLIER, None: _UNOPPOSED}[best.is_beaten(self._changes(claims))]
        votes = votes_for_rollback(claims, self._voters, self._terms.f)
        return _EARLIER if is_ruined(votes, self._voters, self._terms.f) else _LAST

    def _changes(self, claims: Sequence[Claim]) -> list[int | None]:
        """Returns the changes that decide whether the model of these claims is the new best."""
        if self.best_round is None and has_diverged(claims, self._voters, self._terms.f):
            return []  # Any model with enough scores would become the first best one.
        return compared_changes(claims, self._voters, self._terms.f)

    def _had_valid_score(self) -> bool:
        return self.record.at_best is not None or any(score.is_valid for score in self.record.own.values())

    def _set_baseline(self, step: int, score: Score | None) -> None:
        """Notes this site's score of the best round's model, with which it compares later models."""
        if score is not None and not score.is_valid:
            score = None
        self.record.at_best, self._own_at_best = None if score is None else (step, score.loss), score

    def _is_much_worse_than_best(self, last: Score) -> bool:
        if (best := self.best_round) is None or self._own_at_best is None:
            return False
        return verdicts.wants_back(self.record.comparable().own | {best: self._own_at_best, self._steps: last}, best)

    def _score(self, step: int, *, whole: bool = False, common: bool = True) -> Score | None:
        with self._timed():
            return self._examiner.score(step, whole=whole, common=common)

    @property
    def _is_left_out(self) -> bool:
        return self._terms.me == self._terms.left_out

    def _validate(self) -> None:
        """Sets `validation`. A script has only its own evaluation, which also gives `exported`."""
        if isinstance(self._examiner, TrainerExaminer):
            with self._timed():
                self.validation = self._examiner.validate()
            return
        self.exported = self.exported or self._score(self._steps, whole=True)
        if self.exported is not None:
            self.validation = Claim(self.exported, data="script" if self._learner.personal is None else "personal")

    def _record(self, step: int, sites: Mapping[str, Score]) -> Score | None:
        """Note a round's claims, unless liars alone could crowd out the record with them. Returns the own score."""
        expected = self._is_scored(step) or step == self._steps or step in self.record.rounds
        own = self.record.rounds.get(step, Entry()).own
        if own is None and not self._examiner.has_begun:  # the node repeats a round, and the restart has lost it
            own = sites.get(self._terms.me)
        if len(sites) >= (1 if expected else one_honest_quorum(self._terms.f)):
            self.record.add(step, Entry(own, sites), self.best_round)
        return own

    def _note(self, step: int, score: Score | None) -> None:
        if score is not None:
            self._own = score
            self.record.add(step, replace(self.record.rounds.get(step, Entry()), own=score), self.best_round)
            self._measured(step, score)
            self._publish(Slot(step))

    def _recall_best(self, model: Vector) -> None:
        """Score the best model if this examiner has not: the site has restarted, was away, or had no valid score."""
        best, at_best = self.best, self.record.at_best
        if best is None or best.round is None:
            return
        # After a change of the network, the examiner is the same, but a vote for a rollback needs the whole score.
        lacks_whole = self._own_at_best is None and self._examiner.measures and not self.keeps_best
        if at_best is not None and at_best[0] == best.round and not lacks_whole:
            return
        with best.loaded(self._learner, model, with_own=self.record.kept == best.round):
            score = self._score(best.round, common=False)
        self._set_baseline(best.round, score)
        step, earlier = self._began
        if score is None or not score.is_valid or earlier is None:
            return
        if earlier[0] == best.round and _differs(score.loss, earlier[1]):
            self.record.begin_anew(step)

    def _publish(self, position: Slot, *, final: bool = False) -> None:
        best, last = self.best, Entry(self.exported, self.final_claims)
        summary: ScoresJson = {
            "every": self.every,
            "shared": self._shared,
            "rounds": [entry.shown(step) for step, entry in sorted(self.record.rounds.items())],
            "final": last.shown(min(self.exported_round, position.step)) if final and last != Entry() else None,
            "best": None,
            "stopped_after": None if best is None else best.stopped_after,
        }
        if best is not None and best.round is not None and (self.keeps_best or self._closed[0]):
            chosen = self.exported_round if position > Slot(self._steps, CLOSING) else best.round
            summary["best"] = {"round": chosen, "note": FLATTERING if self.keeps_best else ROLLED_BACK}
        if (name := self._terms.left_out) is not None:
            claim, own = (
                None if one is None else one.shown() for one in (self._closing_claims().get(name), self.validation)
            )
            summary["left_out"] = {"member": name, "claim": claim, "own": own}
        self.summary = summary


def _differs(loss: float, earlier: object) -> bool:
    """Whether one model has got two losses, beyond the rounding of another device."""
    return isinstance(earlier, float) and not math.isclose(loss, earlier, rel_tol=1e-4)
