"""Writes a run's models on the way into its home; `p2pnode.storage.homes.kept_models` says which of them stay."""

import math
import shutil

from p2pnode.config.genesis import Genesis
from p2pnode.config.scoring import INTERVAL_MAX
from p2pnode.config.site.home import Home
from p2pnode.errors import ConfigError, DiskError, disk_errors
from p2pnode.legacy.formats import NewerFormat
from p2pnode.monitoring.log import Log
from p2pnode.node.final_weights.saving import final_content, folder_description
from p2pnode.node.rounds.scores.claims import Score
from p2pnode.protocols.rounds.transfers.retention import HOME_MODELS
from p2pnode.storage.homes.kept_models import KeptModels, KeptScore, model_file, with_kept_model
from p2pnode.system.files import make_folder
from p2pnode.system.json_text import finite
from p2pnode.training.learner import Learner
from p2pnode.training.parameters import weights


class Keeper:
    """Keeps the learner's models. The run does not depend on them, so a full disk only gives a warning.

    Args:
        on_the_way: False keeps only a last model.

    Raises:
        NewerFormat: A later release wrote the index.
    """

    def __init__(self, home: Home, genesis: Genesis, learner: Learner, log: Log, *, on_the_way: bool) -> None:
        self._home, self._genesis, self._learner, self._log = home, genesis, learner, log
        self._on_the_way, self._has_scores, self._has_warned = on_the_way, False, False
        self._written_step: int | None = None
        try:
            self.index = KeptModels.load(home)
        except NewerFormat:
            raise
        except ConfigError:
            files = (file.stem for file in home.kept.glob("*.safetensors"))
            self.index = KeptModels(scores={int(stem): KeptScore() for stem in files if stem.isdecimal()})
            lost = "the scores of the kept models"
            log.warning("file unusable", file=str(home.kept), reason="it is damaged", instead="go on", lost=lost)

    def keep(self, step: int, score: Score | None, networks_best: int | None = None) -> None:
        """Keeps the learner's model, which is the common one after so many steps. A script must be waiting.

        A site without scores cannot tell which models matter, and keeps one in `INTERVAL_MAX` steps at most.
        """
        self._has_scores |= score is not None
        if step == self._genesis.training.steps:
            is_due = step not in self.index.scores  # After a restart, the learner has another round's personal layers.
        else:
            is_spaced = self._has_scores or step >= (self.index.latest or 0) + INTERVAL_MAX
            is_due = self._on_the_way and step > 0 and is_spaced
        if is_due:
            try:
                self._write(step, self.index.with_model(step, _kept(score), networks_best))
            except DiskError as error:
                self._warn(step, error.text)

    def note(self, step: int, score: Score) -> None:
        """Adds a score that has come after its model was kept."""
        self._has_scores = True
        if step == self._written_step and self.index.scores[step] == KeptScore():
            self.index = self.index.model_copy(update={"scores": self.index.scores | {step: _kept(score)}})
            try:
                self.index.save(self._home)
            except DiskError as error:
                self._warn(step, error.text)

    def _write(self, step: int, index: KeptModels) -> None:
        """The index names only files that exist, also after a crash at any point."""
        home, module = self._home, self._learner.module
        if step not in index.scores:
            return
        make_folder(home.kept)
        with disk_errors(home.kept):
            if shutil.disk_usage(home.kept).free < HOME_MODELS * 4 * self._learner.length:
                self._warn(step, f"{home.kept}: the run may need the rest of this disk")
                return
        tensors, metadata = final_content(home, self._genesis, module, step)
        weights.write_tensors(model_file(home, step), tensors, metadata)
        if (description := folder_description(module, home.start, metadata)) is not None:
            description.save(with_kept_model(home, step).description)
        exchanged = set(map(id, self._learner.exchanged))
        own = tuple(name for name, tensor in weights.plain_names(tensors).items() if id(tensor) not in exchanged)
        self.index, self._written_step = index.model_copy(update={"own": own}), step
        self.index.save(home)
        with disk_errors(home.kept):
            for file in {*home.kept.glob("*.safetensors")} - {model_file(home, at) for at in index.scores}:
                file.unlink()

    def _warn(self, step: int, cause: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            reason = f"{cause}, so this site cannot go back to this model. Remedy: make room on the home's disk"
            self._log.warning("model not kept", step=step, reason=reason)


def as_score(kept: KeptScore) -> Score:
    metrics = {} if kept.accuracy is None else {"accuracy": kept.accuracy}
    return Score(math.inf if kept.loss is None else kept.loss, kept.samples, metrics)


def _kept(score: Score | None) -> KeptScore:
    if score is None:
        return KeptScore()
    return KeptScore(loss=finite(score.loss), accuracy=finite(score.metrics.get("accuracy")), samples=score.samples)
