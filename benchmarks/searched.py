"""Lets a benchmark take the attack `worst`, which stands for the search of `p2pnode experiment`."""

from collections.abc import Callable

from p2pnode.testbed.attacks.aiming.worst import Search
from p2pnode.testbed.attacks.registry import WORST

BUDGET = 24
"""The choices of `aimed` that a search tries in each of its spaces, after the known attacks."""

SEARCH_SEED = 1000
"""No benchmark measures with this seed."""


def finalists(case: str, harm: Callable[[str], float]) -> list[str]:
    """Returns the cases to measure in place of this one: itself, or the finalists of a search if it has `worst`.

    Args:
        case: any text that names the attacks.
        harm: runs a case with `SEARCH_SEED`. A larger result is a worse model.
    """
    if WORST not in case:
        return [case]
    search = Search(lambda candidates: [harm(case.replace(WORST, attack)) for (attack,) in candidates])
    return [case.replace(WORST, attack) for (attack,) in search.finalists(BUDGET, ())]
