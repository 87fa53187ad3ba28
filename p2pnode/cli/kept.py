"""Lets a command choose one of the models that a home has kept on the way, and lists them."""

from typing import Annotated, TypedDict

import typer

from p2pnode.cli.console import print_notes, print_status
from p2pnode.cli.failures import failure_of, warn_of_verdicts
from p2pnode.config.site.home import Home
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import ConfigError
from p2pnode.findings import Finding
from p2pnode.node.final_weights.own_runs import OWN_KINDS, with_own_model
from p2pnode.node.task_code import needs_code
from p2pnode.storage.homes.kept_models import damage, model_file, view, with_kept_model, with_model
from p2pnode.storage.homes.model_record import BEST, KeptScore, Model, ModelRecord, record_of
from p2pnode.storage.homes.run_files import NAMES, genesis_in, network_of, step_of

Kept = Annotated[
    str | None,
    typer.Option(
        metavar="STEP|best|tuned|alone",
        help="Take a model that the home has kept on the way, which `runs` lists, or one of the site's own.",
    ),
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
    damaged: bool
    """Whether its file is missing, or is not the model that the node has saved."""


def chosen_model(files: Home, choice: str | None, *, has_code: bool) -> Home:
    """Returns a view of the run with the model that `--kept` chooses, or else with the one that stands for the run.

    It says so if that is not the run's final model. `files` itself means the final model, or the checkpoint.

    Raises:
        ConfigError: The run lacks that model, or the training has diverged and has left no earlier one.
    """
    if choice is not None and choice in OWN_KINDS:
        return with_own_model(files, choice)
    record = record_of(files)
    ending, last = record.ending, step_of(files.checkpoint) or step_of(files.model)
    if choice is None and ending is None:
        choice = _kept_of_unfinished(files, record, has_code=has_code)
    if choice == str(last) and last not in record.scores:  # The home need not keep its last model a second time.
        is_final = ending is None or ending.round == last
        return files if is_final else view(files, {NAMES.checkpoint.name: files.checkpoint})
    if choice is not None:
        return with_kept_model(files, record, record.chosen(choice))
    if ending is None or not (ending.went_back or ending.is_ruined):
        return files
    if ending.kept is not None:
        kept = with_kept_model(files, record, ending.kept)
        if ending.went_back:
            warn_of_verdicts(files)
        else:
            print_status("[yellow]warning[/]", f"this is the best kept model, of step {record.described(ending.kept)}")
        return kept
    if record.sound is not None:
        sound = with_model(files, files.sound_model, record.sound)
        print_status("[yellow]warning[/]", "this is the model from before the weights began to grow")
        return sound
    cause = Finding.of("run.failed", "bad", failure_of(files) or "training diverged").text
    raise ConfigError(
        f"this run has failed, and has kept no earlier model: {cause}",
        remedy=f"train again. To get its ruined model all the same, add --kept {last}",
        code="export.ruined",
    )


def _kept_of_unfinished(files: Home, record: ModelRecord, *, has_code: bool) -> str | None:
    """A run with `--keep-best` stands for its best model. And only the model's code can read a script's checkpoint."""
    genesis, best, latest = genesis_in(files.genesis), record.best, record.latest
    if genesis is None or latest is None or record.final or network_of(files.model) == genesis.network.hex():
        return None
    if genesis.keep_best and (record.unlisted or any(score.loss is not None for score in record.scores.values())):
        text = f"this run has --keep-best, and has not finished. By this site's scores, round {record.chosen(BEST)}"
        print_notes(f"{text} is the best")
        return BEST
    choice = None
    if not has_code and needs_code(genesis, NodeConfig.load(files.config)):
        text = f"this run has not finished, so this is the latest model that the home has kept, of step {latest}"
        if (saved := step_of(files.checkpoint) or 0) > latest:
            text += f". For the checkpoint of step {saved}, add --task FILE.py:NAME, where NAME makes the model"
        print_notes(text)
        choice = str(latest)
    if best is not None and best != latest:
        text = f"step {best} had {record.scores[best]}, and step {latest} {record.scores[latest]}"
        print_notes(f"{text}. For the former, add --kept best")
    return choice


def kept_as_json(files: Home, record: ModelRecord) -> list[KeptJson]:
    return [
        {
            "step": step,
            "loss": score.loss,
            "accuracy": score.accuracy,
            "best": step == record.best,
            "damaged": damage(model_file(files, step), record.kept.get(step, Model())) is not None,
        }
        for step, score in record.scores.items()
    ]


def kept_in_words(kept: list[KeptJson]) -> str:
    return ", ".join(
        KeptScore(loss=one["loss"], accuracy=one["accuracy"]).described(one["step"], is_best=one["best"])
        + " (damaged)" * one["damaged"]
        for one in kept
    )
