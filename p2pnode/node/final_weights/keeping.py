"""Writes a run's models on the way into its home, reads them back, and keeps the record of them up to date."""

import math
import shutil
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, cast

import torch

from p2pnode.arrays.vectors import Vector
from p2pnode.config.genesis import Genesis
from p2pnode.config.scoring import INTERVAL_MAX
from p2pnode.config.site.home import Home
from p2pnode.errors import ConfigError, DiskError, disk_errors
from p2pnode.legacy.formats import NewerFormat
from p2pnode.monitoring.log import Log
from p2pnode.node.final_weights.saving import final_content, folder_description
from p2pnode.node.rounds.scores.best import OwnPart, loaded_model, own_part, put_model
from p2pnode.node.rounds.scores.claims import Score
from p2pnode.protocols.rounds.transfers.retention import HOME_MODELS
from p2pnode.storage.homes.kept_models import damage, file_digest, model_file, view
from p2pnode.storage.homes.model_record import Ending, KeptScore, Model, ModelRecord
from p2pnode.system.files import exists, make_folder
from p2pnode.system.json_text import finite
from p2pnode.training.learner import Learner
from p2pnode.training.parameters import weights
from p2pnode.training.parameters.normalisation import running_statistics


class Keeper:
    """Keeps the learner's models. The run does not depend on them, so a disk that fails only gives a warning.

    It deletes only a file that the record lists, and never one that may be the best.

    Args:
        on_the_way: False keeps only a last model.

    Raises:
        NewerFormat: A later release wrote the record.
    """

    def __init__(self, home: Home, genesis: Genesis, learner: Learner, log: Log, *, on_the_way: bool) -> None:
        self._home, self._genesis, self._learner, self._log = home, genesis, learner, log
        self._on_the_way, self._has_scores, self._has_warned, self._has_rescored = on_the_way, False, False, False
        self._written_step: int | None = None
        try:
            ModelRecord.load(home)
        except NewerFormat:
            raise
        except ConfigError:
            lost = "the hashes and scores of the kept models"
            log.warning(
                "file unusable", file=str(home.model_record), reason="it is damaged", instead="go on", lost=lost
            )

    def check_files(self) -> None:
        """Brings the record in line with the files, which may have changed since the node's last start."""
        record = self.record
        with self._writing(record.latest or 0):
            kept = {step: model for step in record.kept if (model := self._checked(record, step)) is not None}
            if kept != record.kept or (record.unlisted and record.own is None):
                self._with_own(record.model_copy(update={"kept": kept})).save(self._home)

    @property
    def record(self) -> ModelRecord:
        """The record as it is on the disk."""
        return ModelRecord.load(self._home, strict=False)

    def _checked(self, record: ModelRecord, step: int) -> Model | None:
        """Returns the entry of a sound file, with its hash. A damaged file is renamed, and so is no model any more."""
        file, model = model_file(self._home, step), record.kept.get(step, Model())
        with disk_errors(file):
            if (cause := damage(file, model)) is None:
                return Model(digest=model.digest or file_digest(file), score=model.score)
            self._log.warning("file unusable", file=str(file), reason=cause, instead="go on", lost="this kept model")
            if exists(file):
                file.replace(file.with_suffix(".damaged"))
        return None

    def keep(self, step: int, score: Score | None, networks_best: int | None = None) -> None:
        """Keeps the learner's model, which is the common one after so many steps. A script must be waiting."""
        self._has_scores |= score is not None
        if self.wants(step, score, networks_best):
            with self._writing(step):
                self._write(self.record, step, as_kept(score), networks_best)

    def wants(self, step: int, score: Score | None, networks_best: int | None) -> bool:
        """Returns whether `keep` would write this model.

        A site without scores cannot tell which models matter, and keeps one in `INTERVAL_MAX` steps at most.
        """
        record, new = self.record, as_kept(score)
        if step == self._genesis.training.steps:
            is_due = step not in record.scores  # After a restart, the learner has another round's personal layers.
        else:
            is_spaced = self._has_scores or step >= (record.latest or 0) + INTERVAL_MAX
            # A node that repeats steps after a restart may not get to its best model again.
            is_worse = step == record.best and (new.loss is None or new.loss > as_score(record.scores[step]).loss)
            is_due = self._on_the_way and step > 0 and is_spaced and not is_worse
        return is_due and step in record.with_model(step, Model(score=new)).thinned(networks_best).kept

    def note(self, step: int, score: Score) -> None:
        """Adds a score that has come after its model was kept."""
        self._has_scores = True
        if step == self._written_step and (model := (record := self.record).kept.get(step)) and not model.score.samples:
            with self._writing(step):
                record.with_model(step, Model(digest=model.digest, score=as_kept(score))).save(self._home)

    def rescore(self, samples: int | None, measure: Callable[[int], Score | None]) -> dict[int, Score]:
        """Scores the models that the record lacks or has scored on other `samples`, and returns these scores by step.

        Only a restart brings other samples or other files, so a second call does nothing. `measure` scores the
        learner's model, which is then that of the given step.
        """
        if self._has_rescored:
            return {}
        self._has_rescored, learner, record, scores = True, self._learner, self.record, {}
        for step, earlier in record.scores.items():
            if step in record.unlisted or (earlier != KeptScore() and earlier.samples != samples):
                with self._writing(step):
                    if (model := self._checked(record, step)) is None or (state := self.read(step)) is None:
                        continue
                    with own_statistics(learner, now := learner.vector.numpy()), loaded_model(learner, *state, now):
                        score = measure(step)
                    if score is not None:
                        scores[step] = score
                        record = record.with_model(step, Model(digest=model.digest, score=as_kept(score)))
                        record.save(self._home)
        return scores

    def read(self, step: int) -> tuple[Vector, OwnPart] | None:
        """Returns θ and the site's own part of a kept model, or None if its file is damaged or does not fit."""
        file, learner = model_file(self._home, step), self._learner
        if damage(file, self.record.kept.get(step, Model())) is not None:
            return None
        stored, live = weights.Stored(file), weights.plain_names(weights.content(learner.module, {}, None)[0])
        names = {id(tensor): name for name, tensor in live.items() if name in stored}
        if any(id(one) not in names or stored[names[id(one)]].shape != one.shape for one in learner.exchanged):
            return None

        def flat(tensors: Sequence[torch.Tensor]) -> Vector:
            # The file lacks only constants, such as a frozen base.
            parts = (stored[names[id(one)]] if id(one) in names else one.detach().cpu() for one in tensors)
            return torch.cat([part.float().flatten() for part in parts]).numpy()

        return flat(learner.exchanged), {
            name: flat(tensors) for name, tensors in learner.own_tensors.items() if tensors
        }

    def conclude(self, ending: Ending) -> None:
        """Records how the run has ended, and the file of the model from before a divergence, if it has left one."""
        home = self._home
        with self._writing(ending.round), disk_errors(home.sound_model):
            sound = Model(digest=file_digest(home.sound_model)) if exists(home.sound_model) else None
            record = self.record.of_network(self._genesis.network.hex())
            record.model_copy(update={"ending": ending, "sound": sound}).save(home)

    def _write(self, record: ModelRecord, step: int, score: KeptScore, networks_best: int | None) -> None:
        """The record announces the file, so that it is true for a reader and after a crash at any point."""
        home, module, file = self._home, self._learner.module, model_file(self._home, step)
        make_folder(home.kept)
        with disk_errors(home.kept):
            if shutil.disk_usage(home.kept).free < HOME_MODELS * 4 * self._learner.length:
                raise DiskError(f"{home.kept}: the run may need the rest of this disk", remedy="make room on it")
        tensors, metadata = final_content(home, self._genesis, module, step)
        record = self._with_own(record, tensors)
        record.with_model(step, Model(score=score)).save(home)
        weights.write_tensors(file, tensors, metadata)
        if (description := folder_description(module, home.start, metadata)) is not None:
            description.save(view(home, {}).description)
        with disk_errors(home.kept):
            added = record.with_model(step, Model(digest=file_digest(file), score=score))
            (left := added.thinned(networks_best)).save(home)
            self._written_step = step
            for dropped in added.kept.keys() - left.kept.keys():
                model_file(home, dropped).unlink(missing_ok=True)

    def _with_own(self, record: ModelRecord, tensors: Mapping[str, torch.Tensor] | None = None) -> ModelRecord:
        """Notes which of the tensors of a kept model's file are not exchanged."""
        tensors = tensors or final_content(self._home, self._genesis, self._learner.module, 0)[0]
        exchanged = set(map(id, self._learner.exchanged))
        own = tuple(name for name, tensor in weights.plain_names(tensors).items() if id(tensor) not in exchanged)
        return record.model_copy(update={"own": own})

    @contextmanager
    def _writing(self, step: int) -> Iterator[None]:
        try:
            yield
        except DiskError as error:
            if not self._has_warned:
                self._has_warned = True
                reason = f"{error.text}, so this site cannot go back to this model. Remedy: {error.remedy}"
                self._log.warning("model not kept", step=step, reason=reason)


@contextmanager
def own_statistics(learner: Learner, model: Vector) -> Iterator[None]:
    """Inside, the learner has this site's running statistics in place of those that the members have pooled."""
    pooled = running_statistics(cast("Sequence[Any]", learner.norm_layers))
    put_model(learner, model.copy(), own_part(learner))
    try:
        yield
    finally:
        learner.adopt_statistics(pooled)


def as_score(kept: KeptScore) -> Score:
    metrics = {} if kept.accuracy is None else {"accuracy": kept.accuracy}
    return Score(math.inf if kept.loss is None else kept.loss, kept.samples, metrics)


def as_kept(score: Score | None) -> KeptScore:
    if score is None:
        return KeptScore()
    return KeptScore(loss=finite(score.loss), accuracy=finite(score.metrics.get("accuracy")), samples=score.samples)
