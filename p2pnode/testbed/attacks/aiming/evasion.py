"""How the attack `aimed` hides from the judges' folds."""

import numpy as np
from torch import Tensor

from p2pnode.defence.stages.accounts import factors_of
from p2pnode.testbed.attacks.aiming.aims import Aim
from p2pnode.testbed.attacks.aiming.insider import Insider
from p2pnode.testbed.attacks.vector_attacks import AttackContext, random_like, unit


class Disguise:
    """Tries to learn where the judges' folds are blind.

    The attacker adds a random probe to each pull, and sums the probes up, each with the sign that has made the honest
    opinions milder. Such attacks need about as many queries as a sketch has numbers (Cohen and others, "On the
    Robustness of CountSketch to Adaptive Inputs").
    """

    def __init__(self, aim: Aim) -> None:
        self._aim = aim
        self._learned: Tensor | None = None
        self._probe: Tensor | None = None
        self._harshness: float | None = None

    def disguised(self, way: Tensor, insider: Insider, context: AttackContext) -> Tensor:
        """Returns the direction `way`, mixed with what the attacker has learned and with a new probe."""
        harshness, self._learned = self._present_harshness(insider), way * 0 if self._learned is None else self._learned
        if harshness is not None and self._harshness is not None and self._probe is not None:
            self._learned -= (harshness - self._harshness) * self._probe
        self._harshness, self._probe = harshness, unit(random_like(way, seed=-2 - context.slot.step))
        return unit(way + self._aim.probe * unit(unit(self._learned) + self._probe))

    def _present_harshness(self, insider: Insider) -> float | None:
        """Returns the mean opinion of the judges that lower the attacker. The others' opinions tell it nothing."""
        stated = np.array([one[insider.colluders[0]] for one in insider.honest_opinions.values()], np.uint8)
        return float(-np.log(factors_of(stated[stated > 0])).mean()) if stated.any() else None
