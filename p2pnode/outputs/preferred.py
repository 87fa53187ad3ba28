"""The type that names the model of a set which a site's own test data prefer."""

from collections.abc import Sequence
from typing import TypedDict

VERDICT, VERDICT_CODE = "better without a site", "verdict.better-without-a-site"
"""The kind and the code of the verdict that says the same in words."""


class PreferredJson(TypedDict):
    """The model without a site that [this site's test data clearly prefer](sets.md#a-better-model) to the main one."""

    without: str
    """The site that the model leaves out. It may be this site."""
    run: int
    """The number of the model's run in this site's home."""
    measure: str
    """The measure of both scores, such as `Brier score`, `accuracy` or `loss`."""
    score: float
    """That model's score on this site's test data."""
    main_score: float | None
    """The main model's score on the same data; null if it is not finite."""
    interval: Sequence[float] | None
    """The confidence interval of `score` minus `main_score`; null if only the size of the gain has decided. The
    intervals of all models of the set hold together at 95 %."""
    accuracy: float | None
    """That model's accuracy if `measure` is the Brier score, and else null."""
    main_accuracy: float | None
    """The same of the main model."""
    samples: int | None
    """The number of compared samples; null if a script does not state it."""
    others: str
    """Whether the scores that the other sites claim `agree` or `disagree`, or are `unclear`."""
    others_better: int
    """The number of other sites that claim a better score of that model than of the main one."""
    others_compared: int
    """The number of other sites that claim comparable scores of both. The site that is left out is not among them."""
    export: str
    """The command that exports that model. Run a report's command in the folder that contains the site's home."""
