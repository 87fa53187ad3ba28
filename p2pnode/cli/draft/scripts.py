"""The form `COMMAND [OPTIONS] -- python train.py ARGS`: a network for a script that attaches its own loop."""

import json
import math
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING

from p2pnode.cli.console import print_notes, print_status
from p2pnode.config.genesis import Genesis
from p2pnode.config.script_settings import Value, as_text
from p2pnode.config.settings.declaration import Choices
from p2pnode.config.site.home import Home
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import ConfigError
from p2pnode.findings import Finding
from p2pnode.loop import environment
from p2pnode.loop.probing.description import Description, describe
from p2pnode.loop.stopping_options import StoppingOptions
from p2pnode.monitoring.activity import reminding
from p2pnode.node.membership.network_creation import listen_for
from p2pnode.node.task_code import UNNAMED_SCRIPT, script_file
from p2pnode.training.tasks.registry import TaskDefaults

if TYPE_CHECKING:
    from p2pnode.node.runtime.task_setup import TaskSpec

ROUNDS = 50
"""Of a script that does not tell its length."""

_ITERATIONS_IN_A_ROUND = 20
"""This is one step of torch's L-BFGS. After many more, each site is near its own minimum, and their mean is worse."""


@dataclass(frozen=True)
class Trial:
    """How a testnet or a forecast runs a script, which then splits its data.

    Args:
        timed: optimizer steps to measure.
        colocated: whether the nodes share the cores of this machine.
        variables: further environment variables of the script, which choose the GPUs that it sees.
    """

    nodes: int
    timed: int = 0
    colocated: bool = True
    variables: Mapping[str, str] = field(default_factory=dict)


def script_spec(
    command: Sequence[str], chosen: Choices, trial: Trial | None, near: Path | None = None, cwd: str | None = None
) -> tuple[TaskSpec, Description]:
    """Run a script until it attaches, and describe it as a task. Its initial weights will go `near` this path.

    The script starts in the folder `cwd`, by default in the present one.

    Raises:
        ConfigError: if the script fails or does not attach.
    """
    variables = (
        {} if trial is None else environment.of_shard(0, trial.nodes, chosen.seed, chosen.alpha) | dict(trial.variables)
    )
    if trial is not None and trial.colocated:
        variables |= environment.of_shared_machine(trial.nodes)
    variables[environment.PUBLIC] = "1" * chosen.public_weights
    variables[environment.START] = "" if chosen.start is None else str(chosen.start.absolute())
    variables[environment.SETTINGS] = json.dumps(chosen.setting or {})
    print_status("[bold]starting[/]", f"{shlex.join(command)}, once, to find its model")
    with reminding(lambda seconds: print_status("[bold]starting[/]", f"for {seconds} s")):
        found, start = describe(
            command, variables, 0 if trial is None else trial.timed, near, _announce_second_run, cwd
        )
    if found.balanced and chosen.balance is False:
        raise ConfigError(
            "--no-balance: the script calls p2pnode.balance",
            remedy="remove that call, or leave the option out",
            code="option.cannot-be-dropped",
        )
    if chosen.alpha is not None and not found.sharded:
        print_notes(
            f"--alpha has no effect unless the script reads {environment.ALPHA}: it did not call p2pnode.shard(labels)"
        )
    if fewer := fewer_local_steps(found, chosen):
        print_notes(
            f"a step of L-BFGS has up to {found.iterations} iterations, so the network gets --local-steps {fewer}. "
            "With more, the sites drift apart"
        )
    local_steps = fewer or max(1, chosen.gradients)
    rounds = ROUNDS if found.steps is None else math.ceil(found.steps / local_steps)
    if chosen.steps is None:
        print_status("[bold]rounds[/]", f"{rounds}, of {local_steps} optimizer steps; see --steps and --local-steps")
    if found.thawed:
        print_notes(
            f"the members also exchange {found.thawed:,} frozen parameters, so that the script can unfreeze them. "
            f"unfreeze= of {found.entry} chooses which, and unfreeze=False none"
        )
    wished = StoppingOptions(**found.wishes).settings(chosen.steps or rounds, local_steps, chosen.score_every)
    scoring = wished if chosen.rounds else {}
    if scoring:
        stops = ", and stops when its scores no longer improve" if "stop_after" in scoring else ""
        print_notes(f"as the script asks, the network keeps its best model{stops}")
    from p2pnode.node.runtime.task_setup import TaskSpec

    name = Path(script_file(command) or UNNAMED_SCRIPT).name
    # Batch and rate serve only members that use p2pnode.fit. The outer step assumes this momentum, which is Adam's.
    defaults = TaskDefaults(name, "a script", False, rounds, local_batch=32, momentum=0.9, lr=0.01, lr_decay_every=0)
    spec = TaskSpec(defaults, None, found.model, start, own_optimiser=True, personal=found.personal, scoring=scoring)
    spec = replace(spec, planned=found.steps is not None, opponents=found.opponents, balanced=found.balanced)
    spec = replace(spec, public_bytes=found.public_bytes, running_statistics=found.running_statistics)
    return replace(spec, evaluates=found.evaluates), found


def settings_of(found: Description, chosen: Choices) -> dict[str, Value] | None:
    """Returns every setting that the script has read, so that no site falls back on a default of its own.

    Raises:
        ConfigError: if the script has not read a chosen one.
    """
    stated = chosen.setting or {}
    if unread := {name: value for name, value in stated.items() if name not in found.defaults}:
        raise ConfigError(
            f"--setting {as_text(unread, ',')}: the script reads {', '.join(found.defaults) or 'no setting'} before it "
            f"joins, and not {', '.join(unread)}",
            remedy=f'correct the name, or call p2pnode.setting("{min(unread)}", …) in the script. To drop a setting of '
            "the last run, end `next propose` with `-- python SCRIPT`",
            code="setting.unread",
        )
    return {name: type(default)(stated.get(name, default)) for name, default in found.defaults.items()} or None


def fewer_local_steps(found: Description, chosen: Choices) -> int | None:
    """Returns the default local steps of a script whose optimizer iterates in a step, or None for the usual ones."""
    steps = max(math.ceil(_ITERATIONS_IN_A_ROUND / found.iterations), 2 if chosen.overlap else 1)
    return steps if found.iterations > 1 and chosen.local_steps is None and steps < chosen.gradients else None


def script_notes(
    found: Description | None, genesis: Genesis, home: Home, config: NodeConfig | None = None
) -> list[Finding]:
    """Returns the warnings that the founder's script would get in this new network. Without a script, there are none.

    `config` holds the settings of the founder's node in `home`. By default, the node sets nothing for itself.
    """
    if found is None:
        return []
    from p2pnode.loop.probing.foresight import foresee  # It loads torch.

    config = config or NodeConfig(name=genesis.members[0].name, listen=listen_for(None))
    return list(foresee(found, genesis, config, home.config))


def _announce_second_run() -> None:
    print_status("[bold]starting[/]", "the script once more, to see which of its constants are random or computed")


def refuse_with_script(options: Mapping[str, object]) -> None:
    """Check that none of these options is given.

    Raises:
        ConfigError: if one is.
    """
    for name, given in options.items():
        if given:
            raise ConfigError(
                f"--{name.replace('_', '-')}: a script has its own model, data, optimizer and evaluation",
                remedy="leave the option out; the script's own arguments go after its name",
                code="option.not-applicable",
            )
