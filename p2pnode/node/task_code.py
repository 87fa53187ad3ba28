"""Tells whether a home knows the code of its network's task, without loading torch."""

from collections.abc import Sequence
from pathlib import Path

from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import Home
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import ConfigError
from p2pnode.training.tasks.registry import known

UNNAMED_SCRIPT = "script"
"""The task of a network that a script has founded is named after the script's file, or else like this."""


def script_file(command: Sequence[str]) -> str | None:
    """Returns the Python file that a command runs, or None."""
    return next((word for word in command if word.endswith(".py") and not {":", "="} & set(word)), None)


def is_name_of_script(task: str) -> bool:
    """Whether a task of this name is a script that attaches its own loop."""
    return task.endswith(".py") or task == UNNAMED_SCRIPT


def needs_code(genesis: Genesis, config: NodeConfig) -> bool:
    """Whether the task is somebody's own, and only `p2pnode.fit` or an option of the command can provide its code."""
    return config.task is None and genesis.training.has_coded_model and genesis.training.task not in known()


def starts_script(genesis: Genesis, config: NodeConfig) -> bool:
    """Whether the home remembers a script, and trains this network by it."""
    return bool(config.script) and config.task is None and genesis.training.has_coded_model


def script_folder(home: Home, config: NodeConfig) -> str | None:
    """Returns the folder in which the home's script starts, or None for the present one.

    Raises:
        ConfigError: if that folder is gone.
    """
    if config.script_dir is not None and not Path(config.script_dir).is_dir():
        raise ConfigError(
            f"script_dir = {config.script_dir!r}: no such folder",
            remedy=f"set script_dir in {home.config} to the folder in which the script starts",
            code="script.cannot-start",
        )
    return config.script_dir
