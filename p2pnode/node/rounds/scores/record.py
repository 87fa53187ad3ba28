"""The scores that a node has seen in its run. They are part of its checkpoint, but not of the common state."""

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from typing import Any

from p2pnode.node.rounds.scores.claims import Score, over_all

ROUNDS_MAX = 256
"""Scored rounds that a node remembers. Beyond them it forgets every second one."""


@dataclass(frozen=True)
class Entry:
    """The scores of one model: this site's own, shared or not, and the agreed claims by name."""

    own: Score | None = None
    sites: Mapping[str, Score] = field(default_factory=dict)

    def shown(self, step: int) -> dict[str, Any]:
        """As JSON."""
        together = over_all(self.sites.values())
        return {
            "round": step,
            "own": self.own and self.own.shown(),
            "sites": {name: score.shown() for name, score in self.sites.items()},
            "all": together and together.shown(),
        }


@dataclass
class Record:
    """Scores by the number of rounds that the model has behind it.

    Args:
        local: of this site's own model, before the last exchange.
        unpooled: of the model to export, with this site's own running statistics.
        at_best: the best round, and this site's loss in it.
        kept: the round of which the node has kept its personal layers and running statistics.
    """

    rounds: dict[int, Entry] = field(default_factory=dict)
    local: Score | None = None
    unpooled: Score | None = None
    at_best: tuple[int, float] | None = None
    kept: int | None = None

    def add(self, step: int, entry: Entry, best: int | None) -> None:
        self.rounds[step] = entry
        if len(self.rounds) > ROUNDS_MAX:
            forgotten = set(sorted(self.rounds)[1:-1:2]) - {best}
            self.rounds = {step: entry for step, entry in self.rounds.items() if step not in forgotten}

    def dump(self) -> bytes:
        return json.dumps(asdict(self)).encode()

    @classmethod
    def load(cls, data: bytes) -> "Record":
        def score(values: dict[str, Any] | None) -> Score | None:
            return None if values is None else Score(**values)

        saved = json.loads(data)
        rounds = {
            int(step): Entry(score(entry["own"]), {name: Score(**one) for name, one in entry["sites"].items()})
            for step, entry in saved["rounds"].items()
        }
        at_best = saved["at_best"] and tuple(saved["at_best"])
        return cls(rounds, score(saved["local"]), score(saved["unpooled"]), at_best, saved["kept"])
