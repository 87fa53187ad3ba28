"""Lets a benchmark take the attack `worst`, which stands for the search of `p2pnode experiment`."""

from collections.abc import Callable

from p2pnode.testbed.attacks.aiming.worst import Search, Victim
from p2pnode.testbed.attacks.registry import WORST

BUDGET = 42
"""By default, a search has so many generations of new choices of `aimed`. It then tries over 200 attacks in all."""

STEADY = ("huge", "drift", "bad-model", "sink", "low-rank", "slow-pull", "poisoned-fl", "climb")
"""The pulls of these listed attacks add up, so a short run underrates them."""

_PREVIEWED, _AFTER_PREVIEW = 8, 5
"""So many choices of `aimed` get a whole run after a preview, and so many finalists remain in the end."""

_PREVIEWS_PER_WHOLE = 6
"""For so many generations of previews, one more has whole runs. Attacks with equal previews often end far apart."""


def search_finalists(
    victim: Victim,
    harm: Callable[[str], float],
    budget: int = BUDGET,
    preview: Callable[[str], float] | None = None,
    seed: int = 0,
) -> list[str]:
    """Runs a `Search` with one training at a time, and returns its finalists as `--attack` takes them.

    Args:
        preview: the harm in a shorter run. The search then ranks by this. Only its finalists, some changes of them and
            the `STEADY` attacks get a whole run, and the worst of these are returned.
    """
    search = Search(victim, lambda candidates: [(preview or harm)(",".join(one)) for one in candidates], seed)
    if preview is None:
        return [*map(",".join, search.finalists(budget))]
    previewed = search.finalists(budget, _PREVIEWED)
    refined = search.refined(
        previewed, lambda each: [harm(",".join(one)) for one in each], budget // _PREVIEWS_PER_WHOLE
    )
    found = [*map(",".join, (*previewed, *refined)), *filter(victim.runs, STEADY)]
    return sorted(dict.fromkeys(found), key=harm, reverse=True)[:_AFTER_PREVIEW]


def finalists(case: str, harm: Callable[[str], float]) -> list[str]:
    """Returns the cases to measure in place of this one: itself, or the finalists of a search if it has `worst`.

    Args:
        case: any text that names the attacks.
        harm: runs a case with `SEARCH_SEED`. A larger result is a worse model.
    """
    if WORST not in case:
        return [case]
    found = search_finalists(Victim(), lambda attack: harm(case.replace(WORST, attack)))
    return [case.replace(WORST, attack) for attack in found]
