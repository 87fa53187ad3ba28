"""Asks a training script which model it trains, by running it in a subprocess up to its call of `p2pnode.attach`.

There `attach` writes its answer to a file, and ends the script. This module does not import torch.
"""

import json
import os
import re
import shlex
import subprocess
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from p2pnode.config.site.home import Home
from p2pnode.errors import ConfigError, P2PNodeError
from p2pnode.extensions.user_code import install_remedy
from p2pnode.loop import environment
from p2pnode.loop.probing.script_output import last_lines
from p2pnode.storage.start_file import StartFile, scratch_folder
from p2pnode.system.access import denial
from p2pnode.system.files import exists
from p2pnode.system.processor import of_plainest_processor
from p2pnode.training.parameters.obstacles import require_repeated

FILE, REFUSAL = "description.json", "refusal.json"

FIRST_RUN = "first-run.json"
"""This file passes the digests of presumed frozen weights from a probed script's first run to its second.

The second run compares them with its own, to find the weights that are random or computed.
"""

_SHOWN_LINES = 20
"""The error about a failed script shows this many of the last lines of the script's output."""

_SEARCHED_LINES = 100
"""So many last lines also hold the traceback of the exception that caused the last one."""

_MISSING_MODULE = re.compile(
    r"ModuleNotFoundError: No module named '(\w+)'(?:\Z|\s+.*[Tt]he above exception(?s:.*)\bImportError: .*\Z)"
)
"""This pattern matches the end of a script that has failed for want of a package, also if a library rewords that."""

_DENIED_FILE = re.compile(r"PermissionError: \[Errno 13\] [^']*'(.+)'\Z")
"""This pattern matches the last line of a script that was not allowed to open a file."""

_STOP_S = 10.0
"""A probed script has this many seconds to exit after SIGTERM before it is killed."""

_LINGER_S = 3.0
"""A script that has written its answer gets this many seconds to exit by itself before it is terminated.

A launcher that waits for the results of its ranks would never exit.
"""


@dataclass(frozen=True)
class Description:
    """Holds what a training script reveals about its model and its loop when a command runs it up to `attach`.

    Args:
        model: This fingerprint of the model becomes the table `training.model` of a genesis.
        personal: It names the layers that each site trains for itself, as given to `attach`.
        steps: The script plans this many optimizer steps, as given to `attach`.
        sharded: This is True if the script split its data by `--alpha`.
        step_seconds: An optimizer step took this many seconds, with the loading of its data. It is None if the script
            took none.
        peak_bytes: The script's process used at most this much memory.
        balanced: This is True if the script called `p2pnode.balance`.
        opponents: This is True if separate optimizers train parts of the model, as in a GAN.
        iterations: One step of the script's optimizer has up to this many iterations, as that of L-BFGS does.
        wishes: It holds the fields of the script's `StoppingOptions`.
        thawed: This many frozen numbers are exchanged, since the script may unfreeze them.
        has_data: This is True if the script gave `attach` its data.
        public_bytes: This many bytes of the initial weights come unchanged from pretrained files, not counting a frozen
            base.
        presumed: It holds the digests of the frozen weights that are not sent to other sites, although no pretrained
            file is known to hold them.
        sent: It names the frozen weights that are sent to other sites, if they are large.
        entry: This is the name of the function or callback by which the script joins, and which takes its options.
        devices: The model's parameters are on these devices, such as `cuda:0`.
        running_statistics: This is True if a layer that is not personal has running statistics, as BatchNorm does.
        samples: The script has stated this many training samples, by `samples=` or by its data.
        has_shards: This is True if the model is sharded among the ranks of the site.
        warnings: It holds the fields of each `Finding` about the model that does not depend on the network.
        evaluates: This is True if the script gave a function that scores a model.
        outside: It holds the `outside_digests` of the model.
        defaults: It holds the script's default for each name that it has given to `p2pnode.setting`.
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
    presumed: dict[str, str] = field(default_factory=dict)
    sent: Sequence[str] = ()
    entry: str = "attach"
    devices: Sequence[str] = ("cpu",)
    running_statistics: bool = False
    samples: int | None = None
    has_shards: bool = False
    warnings: Sequence[dict[str, Any]] = ()
    iterations: int = 1
    evaluates: bool = True
    outside: dict[str, str] = field(default_factory=dict)
    defaults: dict[str, Any] = field(default_factory=dict)


def describe(
    command: Sequence[str],
    variables: Mapping[str, str],
    steps: int = 0,
    near: Path | None = None,
    before_second_run: Callable[[], None] = lambda: None,
    cwd: str | None = None,
) -> tuple[Description, StartFile]:
    """Runs a training script up to its call of `attach`, and returns its description and the file of its initial
    weights.

    A script runs twice if it has large frozen weights that no pretrained file holds, the second time with other
    processor features. Those that differ between the runs go into the file of initial weights. It also runs again if
    its model has tensors outside the `state_dict`, which must not be random.

    Args:
        command: This command line starts the script.
        variables: The script gets these additional environment variables.
        steps: The script takes this many optimizer steps first, so that their time can be measured.
        near: The file of initial weights will later be moved to this place.
        before_second_run: It is called before each further run of the script.
        cwd: The script starts in this folder, by default in the present one.

    Raises:
        ConfigError: `attach` refuses the script, or the command fails, or it ends without attaching.
    """
    with scratch_folder(near) as folder:
        home, variables = Home(Path(folder)), {**variables, environment.PROBE: str(steps)}
        found = _described(command, variables, home, cwd)
        if found.outside:
            before_second_run()
            with scratch_folder(near) as other:
                again = _described(command, variables | {environment.PROBE: "0"}, Home(Path(other)), cwd)
            require_repeated(found.outside, again.outside)
        if found.presumed:
            before_second_run()
            (home.path / FIRST_RUN).write_text(json.dumps(found.presumed), encoding="utf-8")
            second = _described(command, variables | of_plainest_processor() | {environment.PROBE: "0"}, home, cwd)
            found = replace(found, model=second.model, public_bytes=second.public_bytes)
            found = replace(found, presumed=second.presumed, sent=second.sent)
        return found, StartFile(home.start)


def _described(command: Sequence[str], variables: Mapping[str, str], home: Home, cwd: str | None) -> Description:
    _ask(command, variables, home, cwd)
    return Description(**json.loads((home.path / FILE).read_bytes()))


def check_script(command: Sequence[str], offer: Home, cwd: str | None = None) -> None:
    """Runs a training script up to its call of `attach`, where it checks its model and data against an offered network.

    `offer` is a temporary home that holds the genesis of that network. `cwd` is as in `describe`.

    Raises:
        ConfigError: The model or the data do not fit the network, or the command fails, or it ends without attaching.
    """
    _ask(command, {environment.PROBE: "0"}, offer, cwd)


def write_refusal(home: Home, error: P2PNodeError) -> None:
    """Saves the error with which `attach` refuses a script, so that the command that runs the script can raise it."""
    plain = error.reworded(error.text)  # The message of a `Refusal` also has its code, which this adds to the remedy.
    fields = {"text": plain.text if plain.remedy else str(error), "remedy": plain.remedy, "code": plain.code}
    encodable = {key: value.encode(errors="backslashreplace").decode() for key, value in fields.items()}
    (home.path / REFUSAL).write_text(json.dumps(encodable), encoding="utf-8")


def _ask(command: Sequence[str], variables: Mapping[str, str], home: Home, cwd: str | None) -> None:
    """Runs a script until it has written its description into the folder `home`.

    Raises:
        ConfigError: `attach` has refused the script, or the script has ended without writing a description.
    """
    answer, refusal = home.path / FILE, home.path / REFUSAL
    for file in (answer, refusal):
        file.unlink(missing_ok=True)
    code = _run(command, {**variables, environment.HOME: str(home.path.absolute())}, home, cwd)
    if exists(refusal):
        fields = json.loads(refusal.read_bytes())
        raise ConfigError(fields["text"], remedy=fields["remedy"], code=fields["code"])
    if not exists(answer):
        raise _failure(command, code, home.output, cwd)


def _failure(command: Sequence[str], code: int, output: Path, cwd: str | None) -> ConfigError:
    """Returns the error for a script that ended with this exit code and without describing itself."""
    if code:
        searched = last_lines(output, _SEARCHED_LINES)
        lines = "\n".join(searched[-_SHOWN_LINES:])
        missing = _MISSING_MODULE.search("\n".join(searched))
        denied = (file := _DENIED_FILE.search(lines)) and denial(Path(cwd or "", file[1]))
        return ConfigError(
            f"{shlex.join(command)}: it fails with exit code {code}",
            remedy=f"{install_remedy(missing[1]) if missing else denied or 'fix it'}\n{lines}",
            code="script.failed",
        )
    return ConfigError(
        f"{shlex.join(command)}: it ended without joining",
        remedy="put its loop under `with p2pnode.attach(model, optimizer):`, or give its trainer a P2PNodeCallback",
        code="script.never-joined",
    )


def _run(command: Sequence[str], variables: Mapping[str, str], home: Home, cwd: str | None) -> int:
    """Runs a script with its output going to a file in `home`, and returns its exit code.

    If the script has written its description but does not exit, it is terminated, and the result is 0.
    """
    with home.output.open("wb") as file:
        try:
            process = subprocess.Popen(
                command, cwd=cwd, env={**os.environ, **variables}, stdin=subprocess.DEVNULL, stdout=file, stderr=file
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
                answered = exists(home.path / FILE)
                with suppress(subprocess.TimeoutExpired):
                    return process.wait(_LINGER_S)
            return 0
        finally:
            # SIGTERM comes first, because torchrun passes it on to its ranks.
            process.terminate()
            with suppress(subprocess.TimeoutExpired):
                process.wait(_STOP_S)
            process.kill()
