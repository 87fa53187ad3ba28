"""Finds the own models of a finished run, and says which it still lacks. It does not import torch."""

import shlex
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from p2pnode.config.site.home import Home, RunHome
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import ConfigError
from p2pnode.node.task_code import needs_code
from p2pnode.outputs.comparison import ChoiceJson, ModelKind
from p2pnode.storage.homes.kept_models import damage, with_model
from p2pnode.storage.homes.model_record import Model
from p2pnode.storage.homes.run_files import about, genesis_in
from p2pnode.storage.homes.runs import Runs
from p2pnode.system.user_text import quoted

OWN = "own_model"
"""This entry of a file's metadata says that its model is `alone` or `tuned`, and so is not the network's."""

OWN_KINDS: tuple[ModelKind, ...] = "tuned", "alone"
"""A script trains them in this order, so the one that it has trained alone completes the choice."""


def own_file(files: Home, kind: str) -> Path:
    return files.alone if kind == "alone" else files.tuned


def choice_in(files: Home) -> ChoiceJson | None:
    """Returns the choice in the result of the run with these files, if it has one."""
    return about(files.result).get("choice")


def _digests(files: Home) -> dict[str, str | None]:
    return {one["model"]: one["digest"] for one in choice["models"]} if (choice := choice_in(files)) else {}


def damaged_own(files: Home) -> dict[str, str]:
    """Returns the cause and the remedy for each own model of the run's result whose file is missing or damaged."""
    causes = {kind: damage(own_file(files, kind), Model(digest=one)) for kind, one in _digests(files).items() if one}
    return {
        kind: f"{own_file(files, kind)}: {cause}. Remedy: {_again(files)}" for kind, cause in causes.items() if cause
    }


def _again(files: Home) -> str:
    return f"let `{_compare_command(Home(files.path))}` train it, while this is the home's present run"


def lacks_comparison(home: Home) -> bool:
    """Returns whether the home's run has a result, and the site has not trained alone for it, or has lost a model."""
    return bool(about(home.result)) and ("alone" not in _digests(home) or bool(damaged_own(home)))


def own_runs_due(home: Home) -> Iterator[ModelKind]:
    """Yields each own model for which the caller must start the script. One that calls `fit` trains both at once.

    Raises:
        ConfigError: The caller has started the script for both, and the result still lacks the comparison.
    """
    yield from (kind for kind in OWN_KINDS if lacks_comparison(home))
    if lacks_comparison(home):
        raise not_trained()


def not_trained() -> ConfigError:
    return ConfigError(
        "compare: the script goes on from the checkpoint of another run, or takes no step",
        remedy="keep its checkpoints below P2PNODE_HOME, or ignore them while the variable P2PNODE_OWN_MODEL is set",
        code="compare.script-resumes",
    )


def with_own_model(files: Home, kind: str) -> RunHome:
    """Returns a view of a run as if it had ended with this own model.

    Raises:
        ConfigError: The run's result has no such model, or its file is missing or damaged.
    """
    if (digest := _digests(files).get(kind)) is None:
        raise ConfigError(
            f"--kept {kind}: the result of this run has no such model",
            remedy=_again(files),
            code="kept.unknown",
        )
    return with_model(files, own_file(files, kind), Model(digest=digest))


def export_command(files: Home, choice: ChoiceJson, home: str) -> str:
    """Returns the shell's command that writes the advised model. It names the run, since results outlast their runs."""
    words = ["p2pnode", "export", home, f"{choice['take']}.safetensors"]
    with suppress(ConfigError):
        if (genesis := genesis_in(files.genesis)) and (run := Runs(Home(files.path)).of(genesis)):
            words += "--run", str(run.number)
    return shlex.join(words if choice["take"] == "joint" else [*words, "--kept", choice["take"]])


def _compare_command(home: Home) -> str:
    """Returns the command that trains alone. A home does not know the program that has called `fit`."""
    lacks_code = False
    with suppress(ConfigError):  # A finished run must not fail because its owner is editing the settings.
        genesis, config = genesis_in(home.genesis), NodeConfig.load(home.config)
        lacks_code = genesis is not None and not config.script and needs_code(genesis, config)
    return f"p2pnode run {quoted(home.path)} --compare" + " -- python SCRIPT" * lacks_code


def next_step(home: Home, choice: ChoiceJson) -> str:
    """Returns the words with the command that writes the advised model, and with the one that trains alone."""
    words = f"`{export_command(home, choice, str(home.path))}` writes it"
    if all(one["model"] != "alone" for one in choice["models"]):
        words += f", and `{_compare_command(home)}` trains alone"
    return words
