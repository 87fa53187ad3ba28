"""Decides whether the model has suffered, by this site's own scores. No peer's claim can make it seem so."""

from p2pnode.node.rounds.scores.claims import Score
from p2pnode.node.rounds.scores.verdicts import figures_of, has_suffered, is_much_worse
from p2pnode.outputs.account import HarmJson


def harm_of(site: str, scores: dict[int, Score], *, is_final: bool, unit: str = "step") -> HarmJson | None:
    """Compares the latest of these scores by step with the best one. It returns None without an earlier score.

    Harm has lasted if the score before the latest shows it too, or if the run ends with it.
    """
    *earlier, last = sorted(scores) or [0]
    if not (valid := [step for step in earlier if scores[step].is_valid]):
        return None
    best = min((step for step in scores if scores[step].is_valid), key=lambda step: scores[step].loss)

    def is_harmed(step: int) -> bool:
        """Overfitting is no harm, but it cannot explain a model that is much worse than the initial one."""
        if best == 0:
            return is_much_worse(scores[step], scores[0], None)
        return step > best and has_suffered(scores[step], step, scores, best)

    now = is_harmed(last)
    start = best if now else valid[0]
    return {
        "level": "none" if not now else "lasting" if is_final or is_harmed(earlier[-1]) else "new",
        "figures": f"at {site}, it had {figures_of(scores[start])} after {unit} {start}, and has "
        f"{figures_of(scores[last])} after {unit} {last}",
        "best_step": best,
    }
