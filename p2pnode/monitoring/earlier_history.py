"""Reads the `history.json` that an earlier process of a run left, so that the history goes on after a restart."""

from collections.abc import Sequence
from pathlib import Path
from typing import cast

import numpy as np
from pydantic import BaseModel, ValidationError

from p2pnode.errors import ConfigError
from p2pnode.legacy.formats import RESULTS
from p2pnode.legacy.keys import present_history
from p2pnode.monitoring.history import ExchangeSnapshot, Step
from p2pnode.outputs.history import EvaluationJson
from p2pnode.protocols.header import PeerId
from p2pnode.system.user_files import RESULTS_BYTES_MAX, read_json


class _Exchange(BaseModel):
    looked: bool
    distance: list[float | None]
    excluded: list[float | None]
    late: list[int]
    absent: list[int]

    def among(self, members: Sequence[str], names: Sequence[str]) -> ExchangeSnapshot | None:
        """With the indices of `names` in place of those of `members`; None if all that it aggregated have left."""
        distance, excluded = np.full((2, len(names)), np.nan)
        aggregated, late = set[PeerId](), set[PeerId]()
        places = {name: PeerId(place) for place, name in enumerate(names)}
        for index, (name, *numbers) in enumerate(zip(members, self.distance, self.excluded, strict=True)):
            if (peer := places.get(name)) is not None and index not in self.absent:
                distance[peer], excluded[peer] = (np.nan if number is None else number for number in numbers)
                (late if index in self.late else aggregated).add(peer)
        return ExchangeSnapshot(frozenset(aggregated), self.looked, distance, excluded, late) if aggregated else None


class _Step(BaseModel):
    step: int
    time: float
    loss: float | None
    seconds: dict[str, float]
    exchanges: list[_Exchange | None]


class _Evaluation(BaseModel):
    step: int
    time: float
    loss: float | None
    accuracy: float | None
    training_loss: float | None = None


class _History(BaseModel):
    members: list[str]
    steps: list[_Step]
    measured: list[_Evaluation]


def read_history(path: Path, names: Sequence[str]) -> tuple[list[Step], list[EvaluationJson]]:
    """The steps and the evaluations in a file, for `History.resume`. `names` are those of the present members.

    Raises:
        ConfigError: if the file is damaged, or a later release wrote it.
    """
    values = RESULTS.content(read_json(path, RESULTS_BYTES_MAX, "make it readable", "delete it"), path)
    try:
        earlier = _History.model_validate(present_history(values))
        steps = []
        for one in earlier.steps:
            views = (None if each is None else each.among(earlier.members, names) for each in one.exchanges)
            kept = {index: view for index, view in enumerate(views) if view is not None}
            steps.append(Step(one.step, one.time, one.loss, one.seconds, kept))
    except (ValidationError, AttributeError, KeyError, TypeError, ValueError) as error:
        raise ConfigError(f"{path}: it is no history", remedy="delete it", code="home.damaged-history") from error
    return steps, [cast(EvaluationJson, one.model_dump()) for one in earlier.measured]
