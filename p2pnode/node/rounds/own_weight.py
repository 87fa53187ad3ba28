"""Notices when a site of a network with `average_samples` counts for less than its samples.

Two limits can cause that in `consensus`. In the clear, the weights are capped so that no f members exceed a third.
Under masks, each site scales its own update, and the common bound then cuts it: to the median length if f ≥ 1. The site
measures either effect from what it has anyway, and sends nothing.
"""

from p2pnode.config.genesis import Genesis

_ROUNDS_MIN = 20
"""Before the end of the run, fewer rounds justify no warning: a peer's short absence also lowers the cap."""

_KEPT_IN_THE_CLEAR, _KEPT_UNDER_MASKS = 0.9, 2 / 3
"""A site that keeps less of its weight is warned. The bound also cuts half of the updates of equal sites a little."""


class OwnWeight:
    """Averages how much of its weight by samples this site kept, over the rounds in which it counted."""

    def __init__(self, genesis: Genesis) -> None:
        self._f, self._masked = genesis.f, bool(genesis.resolved_recipe.collusion)
        self._is_table = genesis.training.is_of_tables
        self._kept = 0.0
        self._rounds = 0

    def record(self, kept: float) -> None:
        """Add a round in which the site kept this share of its weight by samples, or of its masked update's length."""
        self._kept += min(1.0, kept)
        self._rounds += 1

    def warning(self, *, is_last: bool) -> str | None:
        """Returns cause and remedy if the site's weight does not follow its size, and None otherwise."""
        if self._rounds < (1 if is_last else _ROUNDS_MIN):
            return None
        kept = self._kept / self._rounds
        if kept >= (_KEPT_UNDER_MASKS if self._masked else _KEPT_IN_THE_CLEAR):
            return None
        remedy = "test the model at this site, and if need be, train a copy of it further on this site's data"
        if not self._masked:
            cause = f"a site could lie about its size, so with f = {self._f} the largest sites' weights are capped"
        elif self._f:
            cause = f"with masks and f = {self._f}, no site outweighs the median site"
        else:
            cause = "the masks cut each update to a common bound, which follows the previous round"
            remedy = "train for more rounds, or leave out --secure-aggregation"
        effect = f"It kept {kept:.0%} of its weight by samples"
        if self._masked:
            effect = f"The bound cut its weighted updates to {kept:.0%} of their length"
        if self._is_table:
            others = "" if self._f else f"; or, {remedy}"
            remedy = f"adjust the model to a site's patients by `p2pnode predict --calibrate TABLE`{others}"
        return (
            f"--average-samples cannot weight this site by its size: {cause}. {effect}, so the model leans "
            f"towards the other sites. Remedy: {remedy}"
        )
