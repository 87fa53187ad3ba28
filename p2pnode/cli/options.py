"""Options that several commands share, and how their values are parsed."""

from collections.abc import Iterable
from pathlib import Path
from typing import Annotated

import typer

from p2pnode.config.identity.passphrase import VARIABLE
from p2pnode.config.relay_url import RelayUrl
from p2pnode.config.settings.table import OPTIONS
from p2pnode.errors import ConfigError
from p2pnode.monitoring.tensorboard import require_tensorboard


def _installed(folder: Path | None) -> Path | None:
    if folder is not None:
        require_tensorboard()
    return folder


UserCode = Annotated[
    str | None, typer.Option("--task", help="Your code of the genesis' task: FILE.py:NAME or MODULE:NAME.")
]
DataDir = Annotated[Path | None, typer.Option(help=OPTIONS["data_dir"].setting.help)]
F = Annotated[int, typer.Option("--f", min=0, help="Nodes that may be Byzantine or offline.")]
AsJson = Annotated[bool, typer.Option("--json", help="Print JSON.")]
TensorboardDir = Annotated[
    Path | None, typer.Option(help="Write loss and accuracy to this folder for TensorBoard.", callback=_installed)
]
PassphraseFile = Annotated[
    Path | None, typer.Option(help=f"File with the key's passphrase; default: the variable {VARIABLE}, or a prompt.")
]
HomeFolder = Annotated[Path, typer.Argument(help="The node's home folder.")]


def one_of[Choice: str](option: str, value: str, choices: Iterable[Choice]) -> Choice:
    """The choice with this name.

    Raises:
        ConfigError: if there is none.
    """
    for choice in choices:
        if choice == value:
            return choice
    raise ConfigError(
        f"--{option} {value}: no such choice",
        remedy=f"choose one of {', '.join(choices)}",
        code="option.unknown-choice",
    )


def relay_urls(given: Iterable[str] | None) -> tuple[str, ...]:
    """The values of `--relay`, each once and in its usual spelling.

    Raises:
        ConfigError: if one is no relay's URL. The error does not repeat its secret.
    """
    try:
        return tuple(dict.fromkeys(RelayUrl.parse(text.strip()).text for text in given or ()))
    except ValueError as error:
        raise ConfigError(
            f"--relay: {error}", remedy="copy the whole URL that `p2pnode relay` prints", code="relay.invalid-url"
        ) from None


def names(text: str) -> tuple[str, ...]:
    """Split a comma-separated list."""
    return tuple(name.strip() for name in text.split(","))
