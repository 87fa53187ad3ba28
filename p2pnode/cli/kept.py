"""Lets a command choose one of the models that a home has kept on the way, and lists them."""

from contextlib import suppress
from typing import Annotated, TypedDict

import typer

from p2pnode.cli.console import print_status
from p2pnode.cli.failures import failure_of, warn_of_verdicts
from p2pnode.config.site.home import Home
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import ConfigError
from p2pnode.findings import Finding
from p2pnode.node.task_code import needs_code
from p2pnode.storage.homes.kept_models import BEST, KeptModels, KeptScore, ended_with, with_kept_model, with_model
from p2pnode.storage.homes.run_files import genesis_in, network_of, step_of
from p2pnode.system.files import exists

Kept = Annotated[
    str | None,
    typer.Option(metavar="STEP|best", help="Take a model that the home has kept on the way; `runs` lists them."),
]


class KeptJson(TypedDict):
    """A model that a home has kept on the way. A score is null if it is unknown or not finite."""

    step: int
    """The number of completed steps, by which `--kept` chooses it."""
    loss: float | None
    """This site's score of it, like `accuracy`."""
    accuracy: float | None
    best: bool
    """Whether it has the lowest loss."""


def kept_or_own(files: Home, choice: str | None) -> Home:
    """Returns a view of the run with the chosen kept model, or `files` itself without a choice.

    The run's last step can always be chosen, also if the home has not kept that model a second time.
    """
    if choice is None or (choice == str(last := _last_step(files)) and last not in _readable(files).scores):
        return files
    return with_kept_model(files, KeptModels.load(files).chosen(choice))


def _last_step(files: Home) -> int | None:
    return step_of(files.checkpoint) or step_of(files.model)


def model_for_export(files: Home, *, has_code: bool) -> Home:
    """Returns a view of the run with the model that stands for it, and says so if that is not its final one.

    Raises:
        ConfigError: The training has diverged, and the home has no earlier model.
    """
    from p2pnode.node.runtime.model_checks import AGAINST_DIVERGENCE  # It loads torch.

    if (step := ended_with(files)) is not None:
        warn_of_verdicts(files)
        return with_kept_model(files, step)
    if AGAINST_DIVERGENCE not in (failure := failure_of(files) or ""):
        return kept_or_own(files, _kept_of_unfinished(files, has_code=has_code))
    index, sound = _readable(files), step_of(files.sound_model)
    # The node names its best model in the failure only if that beats both the initial and the last one.
    if index.best is not None and f"--kept {BEST}" in failure:
        print_status("[yellow]warning[/]", f"this is the best kept model, of step {index.described(index.best)}")
        return with_kept_model(files, index.best)
    if sound is not None:
        print_status("[yellow]warning[/]", "this is the model from before the weights began to grow")
        return with_model(files, files.sound_model)
    raise ConfigError(
        f"this run has failed, and has kept no earlier model: {Finding.of('run.failed', 'bad', failure).text}",
        remedy=f"train again. To get its ruined model all the same, add --kept {_last_step(files)}",
        code="export.ruined",
    )


def _kept_of_unfinished(files: Home, *, has_code: bool) -> str | None:
    """A run with `--keep-best` stands for its best model. And only the model's code can read a script's checkpoint."""
    genesis, index = genesis_in(files.genesis), _readable(files)
    if genesis is None or index.latest is None:
        return None
    if network_of(files.model) == genesis.network.hex():
        return None
    if genesis.keep_best and index.best is not None:
        text = f"this run has --keep-best, and has not finished. By this site's scores, round {index.best} is the best"
        print_status("[yellow]note[/]", text)
        return BEST
    if has_code or not needs_code(genesis, NodeConfig.load(files.config)):
        return None
    text = f"this run has not finished, so this is the latest model that the home has kept, of step {index.latest}"
    if (saved := step_of(files.checkpoint) or 0) > index.latest:
        text += f". For the checkpoint of step {saved}, add --task FILE.py:NAME, where NAME makes the model"
    print_status("[yellow]note[/]", text)
    note_better_kept(files)
    return str(index.latest)


def note_better_kept(files: Home) -> None:
    """Names the best kept model of a run without a result, unless it is the latest. A result has its verdicts."""
    index = _readable(files)
    if index.best is not None and index.latest is not None and index.best != index.latest and not exists(files.result):
        best, latest = index.scores[index.best], index.scores[index.latest]
        text = f"step {index.best} had {best}, and step {index.latest} {latest}. For the former, add --kept best"
        print_status("[yellow]note[/]", text)


def kept_as_json(files: Home) -> list[KeptJson]:
    index = _readable(files)
    return [
        {"step": step, "loss": score.loss, "accuracy": score.accuracy, "best": step == index.best}
        for step, score in sorted(index.scores.items())
    ]


def kept_in_words(kept: list[KeptJson]) -> str:
    return ", ".join(
        KeptScore(loss=one["loss"], accuracy=one["accuracy"]).described(one["step"], is_best=one["best"])
        for one in kept
    )


def _readable(files: Home) -> KeptModels:
    """A damaged index must not keep a command from the run's other files."""
    with suppress(ConfigError):
        return KeptModels.load(files)
    return KeptModels()
