"""The one record of a run's models. It binds the hash of each file to the model's round and to this site's score.

Whatever needs to know which model stands for a run reads this record. `p2pnode.node.final_weights.keeping` writes it,
and `kept_models` checks the files against it. The scores stay out of the files, which users pass on.

Without the record, the files in `kept` still count, though without a hash or a score. So losing it loses no model.
"""

from contextlib import suppress
from pathlib import Path
from typing import Any, Self

import blake3
from pydantic import BaseModel, Field, NonNegativeInt, ValidationError

from p2pnode.arrays.series import lowest, thinned
from p2pnode.config.site.home import Home
from p2pnode.errors import ConfigError
from p2pnode.legacy import models as earlier
from p2pnode.legacy.formats import MODELS, NewerFormat
from p2pnode.storage.homes.run_files import about, genesis_in, network_of, step_of
from p2pnode.system.files import exists, replace_file, write_all
from p2pnode.system.json_text import dump_json
from p2pnode.system.user_files import RESULTS_BYTES_MAX, read_json

SPREAD = 2
"""So many kept models are spread evenly over the run."""

KEPT_MAX = SPREAD + 3
"""Beside these, a run keeps its latest model, the one that this site found best, and the one that the network did."""

BEST = "best"
"""This word chooses the best kept model."""


class KeptScore(BaseModel, frozen=True, allow_inf_nan=False):
    """This site's score of a model. A value is None if it is unknown or not finite."""

    loss: float | None = None
    accuracy: float | None = None
    samples: NonNegativeInt | None = None

    def __str__(self) -> str:
        if self.loss is None:
            return "no score" if self.samples is None else "no finite loss"
        return f"loss {self.loss:.4g}" + ("" if self.accuracy is None else f", accuracy {self.accuracy:.3f}")

    def described(self, step: int, *, is_best: bool) -> str:
        """Returns a model's step with this score, such as "300 (loss 0.41, accuracy 0.912, the best)"."""
        return f"{step} ({self}{', the best' * is_best})"


class Model(BaseModel, frozen=True):
    """A file of weights. Its BLAKE3 `digest` is None while the node writes it, and if no node has recorded one."""

    digest: str | None = None
    score: KeptScore = KeptScore()


class Ending(BaseModel, frozen=True):
    """The model with which a run has ended at this site.

    Args:
        round: The steps or rounds that this model has behind it. After a rollback or with `keep_best`, the run has
            more. The scores in the run's result and last status are of this round, and not of the last one.
        score: This site's score of the model, on all its test data, or else what its script has reported.
        is_chosen: The network or this site has chosen the round by its scores.
        is_ruined: The training has diverged.
        kept: The step of the kept model that stands for the run. This site has gone back to it, or else it is the
            best that is left of a ruined run.
    """

    round: NonNegativeInt
    score: KeptScore = KeptScore()
    is_chosen: bool = False
    is_ruined: bool = False
    kept: NonNegativeInt | None = None

    @property
    def went_back(self) -> bool:
        """Whether this site alone has ended with a kept model, in place of the network's."""
        return self.kept == self.round

    @property
    def chosen_round(self) -> int | None:
        """The round that the network or this site has chosen, if either has."""
        return self.round if self.is_chosen else None

    @property
    def best_round(self) -> int | None:
        """The round that the network has chosen, if it has."""
        return None if self.went_back else self.chosen_round


class ModelRecord(BaseModel, frozen=True):
    """The models of one run.

    Args:
        kept: The models in the folder `kept`, by their completed steps.
        own: The names of their weights that are not exchanged, such as personal layers; None if unknown.
        sound: The file of the model from before a divergence.
        network: The network of which `final` and `ending` hold. A run that gets more steps has another one.
        final: The file of the final model. A run without one has that model in its checkpoint.
        unlisted: The steps of further files in `kept`, as after a restored backup. Nothing deletes these.
    """

    kept: dict[NonNegativeInt, Model] = {}
    own: tuple[str, ...] | None = None
    sound: Model | None = None
    network: str | None = None
    final: Model | None = None
    ending: Ending | None = None
    unlisted: tuple[int, ...] = Field((), exclude=True)

    @classmethod
    def load(cls, files: Home, *, strict: bool = True) -> Self:
        """Returns the record of the run with these files. Unless it is `strict`, a damaged one counts as missing.

        Raises:
            ConfigError: The record is damaged, or a later release wrote it.
        """
        record = cls()
        if exists(files.model_record):
            try:
                record = cls._read(files.model_record)
            except ConfigError as error:
                if strict or isinstance(error, NewerFormat):
                    raise
        else:
            with suppress(ValidationError):
                record = cls.model_validate(earlier.kept_models(about(files.kept / earlier.INDEX)))
        stems = (file.stem for file in files.kept.glob("*.safetensors"))
        present = {int(stem) for stem in stems if stem.isdecimal() and stem == str(int(stem))}
        kept = {step: model for step, model in record.kept.items() if model.digest or step in present}
        return record.model_copy(update={"kept": kept, "unlisted": tuple(sorted(present - kept.keys()))})

    @classmethod
    def _read(cls, path: Path) -> Self:
        remedy = "restore it from a backup, or delete it. The models then stay, but have no hashes and no scores"
        values = MODELS.content(read_json(path, RESULTS_BYTES_MAX, remedy, remedy), path)
        with suppress(ValueError):
            if values.pop("checksum", None) == _checksum(values):
                return cls.model_validate(values)
        raise ConfigError(f"{path}: it is damaged", remedy=remedy, code="home.model-record-damaged")

    def save(self, files: Home) -> None:
        values = self.model_dump(mode="json")
        text = dump_json({"version": MODELS.version, **values, "checksum": _checksum(values)}) + "\n"
        replace_file(files.model_record, lambda fd: write_all(fd, text.encode()))
        for name in earlier.REPLACED:
            with suppress(OSError):
                (files.kept / name).unlink()

    def of_network(self, network: str) -> Self:
        """Returns the record without what holds only of another network."""
        update = {} if network == self.network else {"network": network, "final": None, "ending": None}
        return self.model_copy(update=update)

    @property
    def scores(self) -> dict[int, KeptScore]:
        """The score of each model that `--kept` can choose, by its ascending steps."""
        listed = {step: model.score for step, model in self.kept.items()}
        return dict(sorted((dict.fromkeys(self.unlisted, KeptScore()) | listed).items()))

    @property
    def latest(self) -> int | None:
        return max(self.scores, default=None)

    @property
    def best(self) -> int | None:
        """The step with this site's lowest loss, or None if the record cannot tell.

        It cannot if it lacks the latest model, or if the lowest loss is of other samples than the latest one.
        """
        overall, comparable = self._lowest()
        return overall if overall == comparable and self.latest in self.kept else None

    def _lowest(self) -> tuple[int | None, int | None]:
        """Returns the step with the lowest loss, and that with the lowest one on as many samples as the latest."""
        scored = {step: score for step, score in self.scores.items() if score.loss is not None}
        samples = [score.samples for score in scored.values()][-1:]
        comparable = {step: score.loss for step, score in scored.items() if score.samples in samples}
        return lowest({step: score.loss for step, score in scored.items()}), lowest(comparable)

    def with_model(self, step: int, model: Model) -> Self:
        return self.model_copy(update={"kept": self.kept | {step: model}})

    def thinned(self, networks_best: int | None) -> Self:
        """Returns the record without the kept models that no longer stay."""
        # The initial model anchors the spread, and is not kept.
        kept = thinned({0: Model()} | self.kept, 1 + SPREAD, keep=(*self._lowest(), networks_best))
        return self.model_copy(update={"kept": {step: model for step, model in kept.items() if step}})

    def described(self, step: int) -> str:
        return self.scores[step].described(step, is_best=step == self.best)

    def chosen(self, choice: str) -> int:
        """Returns the step that the user means by `--kept`.

        Raises:
            ConfigError: The run has not kept such a model.
        """
        step = self.best if choice == BEST else next((at for at in self.scores if str(at) == choice), None)
        if step is not None:
            return step
        if not self.scores:
            raise ConfigError(
                f"--kept {choice}: this run has kept no model",
                remedy="leave it out, or choose another --run. A node keeps models unless evaluate_every is 0",
                code="kept.none",
            )
        cause = (
            "this site lacks comparable scores of its models" if choice == BEST else "the run has kept no such model"
        )
        listed = ", ".join(map(self.described, self.scores))
        raise ConfigError(f"--kept {choice}: {cause}", remedy=f"choose one of {listed}", code="kept.unknown")


def record_of(files: Home, *, strict: bool = True) -> ModelRecord:
    """Does as `ModelRecord.load` for a reader, to which only the end of the run's last network matters.

    If the record lacks the end of a run that has a result, as in the home of an earlier release, the files supply it.
    """
    record = ModelRecord.load(files, strict=strict)
    if (genesis := genesis_in(files.genesis)) is not None:
        record = record.of_network(genesis.network.hex())
    if record.ending is not None or not (result := about(files.result)):
        return record
    last = step_of(files.checkpoint) or step_of(files.model) or 0
    if result.get("certified") and genesis is not None:
        last = genesis.training.steps
    model = network_of(files.model)
    is_current = record.network in (model, None) and step_of(files.model) == last
    has_final = bool(result.get("certified")) if model is None else is_current
    with suppress(ValidationError):
        return record.model_copy(
            update={
                "ending": Ending.model_validate(earlier.ending(result, last, record.best)),
                "final": record.final or (Model() if has_final else None),
                "sound": record.sound or (Model() if exists(files.sound_model) else None),
            }
        )
    return record


def ending_of(files: Home) -> Ending | None:
    """Returns the round and the scores of the run's result, or None if the run has not ended. It raises no error."""
    with suppress(ConfigError):
        return record_of(files, strict=False).ending
    return None


def note_final_score(home: Home, network: str, loss: float | None, accuracy: float | None) -> None:
    """Records the figures of a run's result. A script may report them after the end, or lack them at a later start."""
    record = ModelRecord.load(home, strict=False).of_network(network)
    if (ending := record.ending) is not None and (ending.score.loss, ending.score.accuracy) != (loss, accuracy):
        ending = ending.model_copy(update={"score": KeptScore(loss=loss, accuracy=accuracy)})
        record.model_copy(update={"ending": ending}).save(home)


def as_recorded(result: dict[str, Any], ending: Ending | None) -> dict[str, Any]:
    """Returns a stored result with the figures that the record binds to the run's model and to its round."""
    return result if ending is None else result | {"loss": ending.score.loss, "accuracy": ending.score.accuracy}


def best_round(files: Home) -> int | None:
    """Returns the round whose model the network has chosen to end with, or None if it has chosen none."""
    return None if (ending := ending_of(files)) is None else ending.best_round


def _checksum(values: dict[str, Any]) -> str:
    return blake3.blake3(dump_json(values).encode()).hexdigest()
