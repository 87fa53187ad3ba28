"""Puts a judge's arrays into a checkpoint, and takes them out again."""

from collections.abc import Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

_SAVED = "judge."


class JudgeState:
    """The memory of one node's judge, which is no part of the common state."""

    def state(self) -> dict[str, NDArray[np.uint8]]:
        """Returns views of the whole state as bytes, by their names in a checkpoint.

        A member's arrays are listed under its name, so that they follow it through a change of the members.
        """
        return {_SAVED + name: array.reshape(-1).view(np.uint8) for name, array in self._arrays().items()}

    def restore(self, saved: Mapping[str, NDArray[Any]]) -> None:
        """Continues from a checkpoint's arrays. A new member has none, and a rule of another kind has other sizes."""
        own = self.state()
        known = own.keys() & saved.keys()
        if all(saved[name].shape == own[name].shape for name in known):
            for name in known:
                own[name][:] = saved[name]

    def _arrays(self) -> dict[str, NDArray[Any]]:
        raise NotImplementedError


def without_judge(saved: Mapping[str, NDArray[Any]]) -> dict[str, NDArray[Any]]:
    """Returns a checkpoint's other arrays. A network with f = 0 has no judge, but may continue one that had."""
    return {name: array for name, array in saved.items() if not name.startswith(_SAVED)}
