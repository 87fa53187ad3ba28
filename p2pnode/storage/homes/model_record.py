"""Says which round's model a run has ended with, and how this site has scored it."""

from pydantic import BaseModel, NonNegativeInt

from p2pnode.config.site.home import Home
from p2pnode.storage.homes.best_round import best_round
from p2pnode.storage.homes.kept_models import KeptScore, ended_with
from p2pnode.storage.homes.run_files import about, step_of


class Ending(BaseModel, frozen=True):
    """The model with which a run has ended at this site.

    Args:
        round: The steps or rounds that this model has behind it. After a rollback or with `keep_best`, the run has
            more. The scores in the run's result and last status are of this round, and not of the last one.
        score: This site's score of the model, on all its test data.
        is_chosen: The network or this site has chosen the round by its scores.
    """

    round: NonNegativeInt
    score: KeptScore = KeptScore()
    is_chosen: bool = False


def ending_of(files: Home) -> Ending | None:
    """Returns the round and the scores of the run's result, or None if the run has not ended. It raises no error."""
    if not (result := about(files.result)):
        return None
    chosen = ended_with(files) or best_round(result)
    last = step_of(files.checkpoint) or step_of(files.model) or 0
    score = KeptScore(loss=result.get("loss"), accuracy=result.get("accuracy"))
    return Ending(round=last if chosen is None else chosen, score=score, is_chosen=chosen is not None)
