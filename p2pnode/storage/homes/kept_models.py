"""The earlier models that a home keeps of a run, so that a run which goes bad loses nothing that it had learned.

Each is a file of weights by name in the folder `kept`, so reading one needs no code. An index lists them with this
site's scores, which therefore stay out of the files. `p2pnode.node.final_weights.keeping` writes both.
"""

from pathlib import Path
from typing import Self

from pydantic import BaseModel, NonNegativeInt, ValidationError

from p2pnode.arrays.series import lowest, thinned
from p2pnode.config.site.home import RUN_FILES, Home, RunHome
from p2pnode.errors import ConfigError
from p2pnode.legacy.formats import Format
from p2pnode.storage.homes.run_files import NAMES, about, network_of
from p2pnode.system.files import exists, replace_file, write_all
from p2pnode.system.json_text import dump_json
from p2pnode.system.user_files import RESULTS_BYTES_MAX, read_json

KEPT = Format("kept")

SPREAD = 2
"""So many kept models are spread evenly over the run."""

KEPT_MAX = SPREAD + 3
"""Beside these, a run keeps its latest model, the one that this site found best, and the one that the network did."""

BEST = "best"
"""This word chooses the best kept model."""

_OF_THE_WHOLE_RUN = NAMES.data.name, NAMES.cohort.name, NAMES.fit.name


class KeptScore(BaseModel, frozen=True, allow_inf_nan=False):
    """This site's score of a kept model. A value is None if it is unknown or not finite."""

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


class KeptModels(BaseModel, frozen=True):
    """The index of a run's kept models.

    Args:
        scores: has an entry for each model, by its completed steps.
        own: the names of the weights that are not exchanged, such as personal layers and running statistics.
    """

    scores: dict[NonNegativeInt, KeptScore] = {}
    own: tuple[str, ...] = ()

    @classmethod
    def load(cls, files: Home) -> Self:
        """Returns the index of the run with these files. It is empty if the run has kept no model.

        Raises:
            ConfigError: The index is damaged, or a later release wrote it.
        """
        if not exists(path := index_file(files)):
            return cls()
        remedy = f"the files in {files.kept} are whole models. Copy those that you need before the node runs again"
        try:
            return cls.model_validate(KEPT.content(read_json(path, RESULTS_BYTES_MAX, remedy, remedy), path))
        except ValidationError as error:
            raise ConfigError(f"{path}: it is damaged", remedy=remedy, code="home.kept-damaged") from error

    def save(self, files: Home) -> None:
        text = dump_json({"version": KEPT.version, **self.model_dump(mode="json")}) + "\n"
        replace_file(index_file(files), lambda fd: write_all(fd, text.encode()))

    @property
    def latest(self) -> int | None:
        return max(self.scores, default=None)

    @property
    def best(self) -> int | None:
        """The step with this site's lowest loss. Scores of another number of samples than the latest do not count."""
        scored = {step: score for step, score in sorted(self.scores.items()) if score.loss is not None}
        samples = [score.samples for score in scored.values()][-1:]
        return lowest({step: score.loss for step, score in scored.items() if score.samples in samples})

    def with_model(self, step: int, score: KeptScore, networks_best: int | None) -> Self:
        """Returns the index with one more model, and without those that no longer stay."""
        added = self.model_copy(update={"scores": self.scores | {step: score}})
        # The initial model anchors the spread, and is not kept.
        scores = thinned({0: KeptScore()} | added.scores, 1 + SPREAD, keep=(added.best, networks_best))
        return self.model_copy(update={"scores": {at: one for at, one in scores.items() if at}})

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
        cause = "this site has scored none of its kept models" if choice == BEST else "the run has kept no such model"
        listed = ", ".join(map(self.described, sorted(self.scores)))
        raise ConfigError(f"--kept {choice}: {cause}", remedy=f"choose one of {listed}", code="kept.unknown")


def index_file(files: Home) -> Path:
    return files.kept / "index.json"


def model_file(files: Home, step: int) -> Path:
    return files.kept / f"{step}.safetensors"


def ended_with(files: Home) -> int | None:
    """Returns the step of the kept model with which this run has ended at the site, or None if it has its own."""
    step = about(files.result).get("kept_step")
    return step if isinstance(step, int) else None


def with_kept_model(files: Home, step: int) -> RunHome:
    """Returns a view of a run as if it had ended with this kept model, and had left no checkpoint and no result."""
    return with_model(files, model_file(files, step))


def with_model(files: Home, model: Path) -> RunHome:
    """Does as `with_kept_model` for any file of this run's weights."""
    places = dict(files.places) if isinstance(files, RunHome) else {}
    places |= {name: files.kept / name for name in RUN_FILES if name not in _OF_THE_WHOLE_RUN}
    places[NAMES.model.name] = model
    if exists(ended := files.ended_genesis(network_of(model) or "")):  # The network has changed since.
        places[NAMES.genesis.name] = ended
    return RunHome(files.path, places)
