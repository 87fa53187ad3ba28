"""Spells the commands that `invite` and `join` print for people to paste."""

import os
import re
import shlex
from collections.abc import Iterator, Sequence
from itertools import groupby
from pathlib import Path

from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import Home
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.node.membership.founding.invitation import Invitation
from p2pnode.node.membership.founding.terms import Terms
from p2pnode.node.task_code import needs_code, script_file

JOIN = "P2PNODE_JOIN_COMMAND"
"""This variable holds the words that are printed in place of `p2pnode join`, where p2pnode runs in containers."""

RUN = "P2PNODE_RUN_COMMAND"
"""This variable holds the words that are printed in place of `p2pnode run HOME`."""

_ANY_SCRIPT = ("python", "YOUR_SCRIPT")

_OF_LAUNCHERS = {"python", "-m", "torchrun", "torch.distributed.run", "accelerate", "launch", "deepspeed", "uv", "run"}
"""Only these words before a script's file are repeated, since they tell nothing about the site."""


def join_line(invitation: Invitation, terms: Terms, config: NodeConfig, address: str | None) -> str:
    """Returns the command by which a site joins, with every option that the network needs of it.

    The site needs the same code as the inviter, and a table of its own. Words in capitals stand for what only the
    site knows. The line leaves the inviter's site, so of its own command it repeats only the files of the code.

    Args:
        config: the inviter's settings for this network.
        address: the site's, if the inviter has named it.
    """
    words = [invitation.text, *_options(invitation.site, terms, config, address)]
    if config.script or needs_code(terms.draft, config):
        words += ["--", *_script(config)]
    return f"{os.environ.get(JOIN) or 'p2pnode join'} {shlex.join(words)}"


def run_line(home: Home, genesis: Genesis, config: NodeConfig) -> str:
    """Returns the command that starts the node of a home."""
    run = os.environ.get(RUN) or f"p2pnode run {shlex.quote(str(home.path))}"
    if config.script or not needs_code(genesis, config):
        return run
    if os.environ.get(RUN):  # Its words are fixed, so the home must know the script.
        return f"repeat the command with `-- {shlex.join(_ANY_SCRIPT)}` at its end; then {run}"
    return f"{run} -- {shlex.join(_ANY_SCRIPT)}"


def _options(site: str, terms: Terms, config: NodeConfig, address: str | None) -> Iterator[str]:
    is_relayed = any(member.relays for member in terms.draft.members if member.name == site)
    if address is not None or not is_relayed:
        yield from ("--address", address or "HOST:PORT")
    if terms.draft.training.is_of_tables and not config.script:
        yield from ("--table", site + (Path(config.table).suffix if config.table else ".csv"))
    for flag, code in (("--task", config.task), ("--rule", config.rule)):
        if code is not None:
            yield from (flag, _from(Path.cwd(), code))
    if config.data_dir is not None:
        yield from ("--data-dir", "YOUR_FOLDER")
    if terms.has_large_start:
        yield "--large-start"


def _script(config: NodeConfig) -> Sequence[str]:
    """Returns the script's launcher and file, with placeholders for other words. These may be passwords or paths."""
    if (file := script_file(config.script)) is None:
        return _ANY_SCRIPT
    named = _from(Path(config.script_dir or Path.cwd()), file)
    before = (word for word in config.script[: config.script.index(file)] if not re.fullmatch(r"env|\w+=.*", word))
    words = (re.sub(r"^python[\d.]+$", "python", Path(word).name) for word in before)
    shown = (
        word if word in _OF_LAUNCHERS else "YOUR_OPTIONS" if i else "YOUR_LAUNCHER" for i, word in enumerate(words)
    )
    launcher = [word for word, _ in groupby(shown)] or ["python"]
    return [*launcher, named, *["YOUR_ARGUMENTS"] * (config.script[-1] != file)]


def _from(folder: Path, code: str) -> str:
    """Returns the path of code within the folder, which is another one at each site, or else only its last name."""
    path = Path(os.path.normpath(folder / code))
    return str(path.relative_to(folder)) if path.is_relative_to(folder) else path.name
