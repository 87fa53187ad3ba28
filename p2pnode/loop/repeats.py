"""Refuses a new training in a finished network, such as the second fold of a cross-validation.

It would get the first training's model, and score that on data which the model has seen. A script may still run again,
also in a notebook, or attach again to read the model. So only two signs count:

- A loop in the script has finished the network, and comes back to the same call with other weights.
- The script trains, although the final model fits its held-out data much better than those of the run.
"""

import sys
import threading
import traceback
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Self

import torch
from torch import Tensor, nn

from p2pnode.config.home import Home
from p2pnode.errors import ConfigError
from p2pnode.loop.watch import checksum
from p2pnode.node.rounds.scores.claims import Score
from p2pnode.node.rounds.scores.verdicts import is_much_worse
from p2pnode.node.runtime.status import Result

_REMEDY = (
    "A network trains one model, so scores of it on another fold would be of its training data. Remedy: run the script "
    "once for each fold or trial, each time in a new network (`p2pnode next propose HOME --seed NUMBER`, or another "
    "testnet); or give each a home of its own. To read the final model, attach without training"
)

SEEN_DATA = (
    "the network has finished already, and its model fits these held-out data much better than those of its run, so it "
    f"has probably trained on them. {_REMEDY}"
)


@dataclass(frozen=True)
class Visit:
    """One call of `attach` or `fit`.

    Args:
        calls: the thread, and the code and line of each call that led here. A notebook compiles a cell anew.
        weights: a checksum of the script's model.
    """

    home: Path
    calls: tuple[object, ...]
    weights: int

    @classmethod
    def of(cls, home: Home, module: nn.Module) -> Self:
        stack = [(id(frame.f_code), frame.f_code, line) for frame, line in traceback.walk_stack(sys._getframe(1))]
        return cls(home.path.resolve(), (threading.current_thread(), *stack), _weights(module))

    def trained(self, module: nn.Module) -> None:
        """The script has trained, the network has finished, and this is its final model."""
        _last_trained[self.home] = replace(self, weights=_weights(module))

    def require_no_repeat(self) -> None:
        """Call this if the network had finished before.

        Raises:
            ConfigError: if a loop has trained here, and now brings another model.
        """
        last = _last_trained.get(self.home)
        if last is not None and last.calls == self.calls and last.weights != self.weights:
            raise ConfigError(
                f"{self.home}: the script has finished this network, and now starts another training in it, as in a "
                f"cross-validation or a search. {_REMEDY}"
            )


_last_trained: dict[Path, Visit] = {}


def has_seen(result: Result | None, score: Score | None) -> bool:
    """Whether this score of the final model is much better than the one with which its run ended."""
    scores = (result and result.scores) or {}
    final, initial = _own(scores.get("final")), _own(next(iter(scores.get("rounds", ())), None))
    return score is not None and final is not None and is_much_worse(final, score, initial)


def _own(entry: dict[str, Any] | None) -> Score | None:
    if (own := entry and entry.get("own")) is None or own["loss"] is None:
        return None
    return Score(own["loss"], metrics={name: value for name, value in own["metrics"].items() if value is not None})


def _weights(module: nn.Module) -> int:
    return checksum(each for each in module.parameters() if _has_values(each))


def _has_values(parameter: Tensor) -> bool:
    plain = parameter.requires_grad and parameter.layout == torch.strided
    return plain and not (nn.parameter.is_lazy(parameter) or parameter.is_meta)
