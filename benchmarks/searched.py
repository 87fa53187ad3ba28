"""Lets a benchmark take the attack `worst`, which stands for the search of `p2pnode experiment`."""

from collections.abc import Callable

from p2pnode.testbed.attacks.aiming import worst
from p2pnode.testbed.attacks.registry import WORST


def finalists(case: str, harm: Callable[[str], float]) -> list[str]:
    """Returns the cases to measure in place of this one: itself, or the finalists of a search if it has `worst`.

    Args:
        case: any text that names the attacks.
        harm: runs a case with `SEARCH_SEED`. A larger result is a worse model.
    """
    if WORST not in case:
        return [case]
    found = worst.finalists(worst.Victim(), lambda attack: harm(case.replace(WORST, attack)))
    return [case.replace(WORST, attack) for attack in found]
