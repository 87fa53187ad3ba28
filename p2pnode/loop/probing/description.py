"""Asks a training script for its model: runs it up to `p2pnode.attach`, which answers and ends it. Needs no torch."""

import json
import os
import shlex
import subprocess
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from p2pnode.config.site.home import Home
from p2pnode.errors import ConfigError, P2PNodeError
from p2pnode.loop import environment
from p2pnode.loop.probing.script_output import last_lines
from p2pnode.storage.start_file import StartFile, scratch_folder

FILE, REFUSAL = "description.json", "refusal.json"

FIRST_RUN = "first-run.json"
"""Holds the `unexplained` digests of a script's first run, for its second."""

_SHOWN_LINES = 20
"""Of the output of a script that fails."""

_STOP_S = 10.0

_LINGER_S = 3.0
"""Time in which a script that has answered ends by itself. A launcher that waits for its ranks' results never does."""


@dataclass(frozen=True)
class Description:
    """What a script tells about itself.

    Args:
        model: the table `training.model` of a genesis.
        personal, steps: as given to `attach`.
        sharded: whether it split its data by `--alpha`.
        step_seconds: of an optimizer step, with its data; None if it took none.
        peak_bytes: the memory of its process.
        balanced: whether it called `p2pnode.balance`.
        opponents: whether separate optimizers train parts of the model.
        wishes: the fields of its `Wishes`.
        thawed: frozen numbers that are exchanged, since it may unfreeze them.
        has_data: whether it gave `attach` its data.
        public_bytes: of its initial weights that come unchanged from pretrained files, beside a frozen base.
        unexplained: the digests of the frozen pretrained weights that do not travel, though no file holds them.
        entry: the name of its `EntryPoint`, which takes the options.
    """

    model: dict[str, Any]
    personal: str | None
    steps: int | None
    sharded: bool
    step_seconds: float | None = None
    peak_bytes: int = 0
    balanced: bool = False
    opponents: bool = False
    wishes: dict[str, Any] = field(default_factory=dict)
    thawed: int = 0
    has_data: bool = True
    public_bytes: int = 0
    unexplained: dict[str, str] = field(default_factory=dict)
    entry: str = "attach"


def describe(
    command: Sequence[str],
    variables: Mapping[str, str],
    steps: int = 0,
    near: Path | None = None,
    before_second_run: Callable[[], None] = lambda: None,
) -> tuple[Description, StartFile]:
    """The description of a script after so many optimizer steps, and the file of its initial weights.

    A script with `unexplained` weights runs twice. Those that differ between the runs are random, and so they travel.

    Args:
        near: where that file will go.
        before_second_run: is called if there is one.

    Raises:
        ConfigError: if `attach` refuses the script, or the command fails, or ends without attaching.
    """
    with scratch_folder(near) as folder:
        home, variables = Home(Path(folder)), {**variables, environment.PROBE: str(steps)}
        found = _described(command, variables, home)
        if found.unexplained:
            before_second_run()
            (home.path / FIRST_RUN).write_text(json.dumps(found.unexplained), encoding="utf-8")
            found = _described(command, variables, home)
        return found, StartFile(home.start)


def _described(command: Sequence[str], variables: Mapping[str, str], home: Home) -> Description:
    _ask(command, variables, home)
    return Description(**json.loads((home.path / FILE).read_bytes()))


def check_script(command: Sequence[str], offer: Home) -> None:
    """Run a script until it attaches, and let it check its model and data against the genesis in a scratch folder.

    Raises:
        ConfigError: if they do not fit, or as `describe`.
    """
    _ask(command, {environment.PROBE: "0"}, offer)


def write_refusal(home: Home, error: P2PNodeError) -> None:
    """Save the error with which `attach` refuses a script, so that the command that runs the script can raise it."""
    plain = error.reworded(error.text)  # The message of a `Refusal` also has its code, which this adds to the remedy.
    fields = {"text": plain.text if plain.remedy else str(error), "remedy": plain.remedy, "code": plain.code}
    encodable = {key: value.encode(errors="backslashreplace").decode() for key, value in fields.items()}
    (home.path / REFUSAL).write_text(json.dumps(encodable), encoding="utf-8")


def _ask(command: Sequence[str], variables: Mapping[str, str], home: Home) -> None:
    """Run the script until it has answered in this folder."""
    answer, refusal = home.path / FILE, home.path / REFUSAL
    for file in (answer, refusal):
        file.unlink(missing_ok=True)
    code = _run(command, {**variables, environment.HOME: str(home.path.absolute())}, home)
    if refusal.exists():
        fields = json.loads(refusal.read_bytes())
        raise ConfigError(fields["text"], remedy=fields["remedy"], code=fields["code"])
    if not answer.exists():
        raise _failure(command, code, home.output)


def _failure(command: Sequence[str], code: int, output: Path) -> ConfigError:
    if code:
        lines = "\n".join(last_lines(output, _SHOWN_LINES))
        return ConfigError(
            f"{shlex.join(command)}: it fails with exit code {code}", remedy=f"fix it\n{lines}", code="script.failed"
        )
    return ConfigError(
        f"{shlex.join(command)}: it ended without joining",
        remedy="put its loop under `with p2pnode.attach(model, optimizer):`, or give its trainer a P2PNodeCallback",
        code="script.never-joined",
    )


def _run(command: Sequence[str], variables: Mapping[str, str], home: Home) -> int:
    with home.output.open("wb") as file:
        try:
            process = subprocess.Popen(
                command, env={**os.environ, **variables}, stdin=subprocess.DEVNULL, stdout=file, stderr=file
            )
        except OSError as error:
            raise ConfigError(
                f"{command[0]}: {error.strerror}",
                remedy="write a whole command after --, such as python train.py",
                code="script.cannot-start",
            ) from error
    with process:
        try:
            answered = False
            while not answered:
                answered = (home.path / FILE).exists()
                with suppress(subprocess.TimeoutExpired):
                    return process.wait(_LINGER_S)
            return 0
        finally:
            process.terminate()  # torchrun passes this on to its ranks
            with suppress(subprocess.TimeoutExpired):
                process.wait(_STOP_S)
            process.kill()
