"""How the attack `aimed` evades the account of work: it steers its own accounts, or hides from the judges' sketches."""

import numpy as np
import torch
from torch import Tensor

from p2pnode.defence.stages.work import OPINION_STEP, WINDOWS
from p2pnode.testbed.attacks.aiming.aims import TURN, WEAKEN, Aim
from p2pnode.testbed.attacks.aiming.insider import Insider
from p2pnode.testbed.attacks.vector_attacks import AttackContext, random_like, unit

_TURN_GAIN, _WEAKEN_GAIN = 0.15, 0.3
"""In each round, the attacker reacts by these shares of the distance between its account and its goal."""

_EXCESS_MAX = 3.0
_ALONG_MIN, _STRENGTH_MIN = -0.7, 0.003

_CLIPPED_REACH = 1.5
"""The rule shortens a pull from farther away, so a weakened one begins at this reach."""


class Steering:
    """Holds the colluders' accounts at `Aim.share` of their limits."""

    def __init__(self, aim: Aim) -> None:
        self._aim = aim
        self._along, self._strength = np.ones(WINDOWS), 1.0

    def steered(self, way: Tensor, insider: Insider, sizes: Tensor | None) -> tuple[Tensor, float]:
        """Returns the direction and the reach of this round's pull. `way` has the length 1, and so has the result."""
        aim, judge = self._aim, insider.judge
        errors = np.minimum(judge.excesses[insider.colluders].max(axis=0), _EXCESS_MAX) - aim.share
        if aim.steer != WEAKEN:
            self._along = np.clip(self._along - _TURN_GAIN * errors, _ALONG_MIN, 1)
            ways = torch.from_numpy(judge.ways[:, : len(way)]).to(way)
            ways = ways if sizes is None else ways * (1 + sizes).sqrt()
            # Turning away from one window's way may turn towards another's, so it visits each of them twice.
            for along, most in [*zip(map(unit, ways), self._along.tolist(), strict=True)] * 2:
                way = unit(way - max(0.0, float(along @ way) - most) * along)
        if aim.steer != TURN:
            self._strength = float(np.clip(self._strength * np.exp(-_WEAKEN_GAIN * errors.max()), _STRENGTH_MIN, 1))
        return way, aim.reach if self._strength == 1 else min(aim.reach, _CLIPPED_REACH) * self._strength


class Disguise:
    """Tries to learn where the judges' sketches are blind.

    An opinion differs from the attacker's exact account by the error of that judge's sketch. The attacker adds a random
    probe to each pull, and sums the probes up, each with the sign that has lowered this error. Such attacks need about
    as many queries as a sketch has numbers (Cohen and others, "On the Robustness of CountSketch to Adaptive Inputs").
    """

    def __init__(self, aim: Aim) -> None:
        self._aim = aim
        self._learned: Tensor | None = None
        self._probe: Tensor | None = None
        self._error: float | None = None

    def disguised(self, way: Tensor, insider: Insider, context: AttackContext) -> Tensor:
        """Returns the direction `way`, mixed with what the attacker has learned and with a new probe."""
        error, self._learned = self._present_error(insider), way * 0 if self._learned is None else self._learned
        if error is not None and self._error is not None and self._probe is not None:
            self._learned -= (error - self._error) * self._probe
        self._error, self._probe = error, unit(random_like(way, seed=-2 - context.slot.step))
        return unit(way + self._aim.probe * unit(unit(self._learned) + self._probe))

    def _present_error(self, insider: Insider) -> float | None:
        """Returns the mean error of the judges that accuse the attacker. The others' opinions tell it nothing."""
        me, exact = insider.colluders[0], insider.judge.excesses.max(axis=1)
        stated = [1 + OPINION_STEP * int(one[me]) for one in insider.honest_opinions.values() if one[me]]
        return float(np.mean(stated) - exact[me]) if stated else None
