"""The scores that a node has seen in its run. They are part of its checkpoint, but not of the common state."""

import json
import math
from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass, field, replace

from pydantic import TypeAdapter

from p2pnode.arrays.series import lowest, thinned
from p2pnode.node.rounds.scores.claims import Score, over_all
from p2pnode.outputs.scores import RoundScoresJson

ROUNDS_MAX = 256
"""Scored rounds that a node remembers. It may remember one more for each site that claims scores."""

_SPREAD, _LATEST = 192, 32
"""Beyond `ROUNDS_MAX`, so many rounds stay evenly over the run, and so many of the latest. The extremes stay too."""


@dataclass(frozen=True)
class Entry:
    """The scores of one model: this site's own, shared or not, and the agreed claims by name."""

    own: Score | None = None
    sites: Mapping[str, Score] = field(default_factory=dict)

    def shown(self, step: int) -> RoundScoresJson:
        """As JSON."""
        together = over_all(self.sites.values())
        return {
            "round": step,
            "own": None if self.own is None else self.own.shown(),
            "sites": {name: score.shown() for name, score in self.sites.items()},
            "all": None if together is None else together.shown(),
        }


@dataclass
class Record:
    """Scores by the number of rounds that the model has behind it.

    Args:
        local: of this site's own model, before the last exchange.
        unpooled: of the model to export, with this site's own running statistics.
        at_best: the best round, and this site's loss in it.
        kept: the round of which the node has kept its personal layers and running statistics.
        since: the first round that this site scored on its present data, as far as it knows.
    """

    rounds: dict[int, Entry] = field(default_factory=dict)
    local: Score | None = None
    unpooled: Score | None = None
    at_best: tuple[int, float] | None = None
    kept: int | None = None
    since: int = 0

    @property
    def initial(self) -> Score | None:
        """This site's score of the initial model, if it has one."""
        return self.rounds.get(0, Entry()).own

    @property
    def own(self) -> dict[int, Score]:
        """This site's scores by round."""
        return {step: entry.own for step, entry in self.rounds.items() if entry.own is not None}

    def add(self, step: int, entry: Entry, best: int | None) -> None:
        """Notes the scores of a round. The `best` round stays, and so does each one that a verdict compares with."""
        self.rounds[step] = entry
        if len(self.rounds) > ROUNDS_MAX:
            keep = step, best, *_best_rounds(self.rounds), *self.comparable()._best_of_each(), _worst_round(self.rounds)
            self.rounds = thinned(self.rounds, _SPREAD, latest=_LATEST, keep=keep)

    def _best_of_each(self) -> Iterator[int | None]:
        """Yields the `_best_rounds`, and the round in which each site claims its lowest loss."""
        yield from _best_rounds(self.rounds)
        for name in {name for entry in self.rounds.values() for name in entry.sites}:
            yield lowest({step: one.sites[name].loss for step, one in self.rounds.items() if name in one.sites})

    def begin_anew(self, step: int) -> None:
        """From this round on, the site has other data. Earlier scores are still shown, but compared with none."""
        self.since, self.local, self.unpooled = step, None, None

    def repeat_from(self, step: int) -> None:
        """The site takes the rounds from this one on again, and scores them anew."""
        self.rounds = {at: one if at < step else replace(one, own=None) for at, one in self.rounds.items()}

    def comparable(self) -> Record:
        """Without the scores that are known to be of other data. A site's data have changed if their number has."""
        rounds = {step: entry for step, entry in sorted(self.rounds.items()) if step >= self.since}
        samples = {name: score.samples for entry in rounds.values() for name, score in entry.sites.items()}
        latest = [entry.own.samples for entry in rounds.values() if entry.own][-1:]
        for step, entry in rounds.items():
            sites = {name: score for name, score in entry.sites.items() if score.samples == samples[name]}
            rounds[step] = Entry(entry.own if entry.own and entry.own.samples in latest else None, sites)
        return replace(self, rounds=rounds)

    def dump(self) -> bytes:
        unsaved = "like_constant", "constant_loss"
        saved = asdict(self, dict_factory=lambda pairs: {name: one for name, one in pairs if name not in unsaved})
        return json.dumps(saved).encode()

    @classmethod
    def load(cls, data: bytes) -> Record:
        return TypeAdapter(cls).validate_python(json.loads(data))


def _best_rounds(rounds: Mapping[int, Entry]) -> Iterator[int | None]:
    """Yields the trained rounds with the lowest own loss, the highest own accuracy and the lowest common loss."""
    own = {step: one.own for step, one in rounds.items() if step and one.own}
    yield lowest({step: score.loss for step, score in own.items()})
    yield lowest({step: -score.metrics["accuracy"] for step, score in own.items() if "accuracy" in score.metrics})
    yield lowest({step: score.loss for step, one in rounds.items() if step and (score := over_all(one.sites.values()))})


def _worst_round(rounds: Mapping[int, Entry]) -> int | None:
    """Returns the trained round with the highest own loss, so that a passing ruin stays. NaN is the highest."""
    losses = {step: one.own.loss for step, one in rounds.items() if step and one.own}
    return max(losses, key=lambda step: math.inf if math.isnan(losses[step]) else losses[step], default=None)
