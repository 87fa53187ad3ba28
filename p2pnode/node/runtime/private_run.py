"""Keeps a home's privacy budget over all its runs, and over crashes.

The journal of signatures has the steps that the node took part in, in each network. The file `privacy.json` has the
noise of each run. A step counts once the node has signed anything for it, or saved a vector that it will sign. So a
restart spends nothing twice, and a lost file ends the home's private runs instead of renewing its budget.
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import Annotated

from pydantic import Field

from p2pnode.config.genesis import Genesis, Training, read_json
from p2pnode.config.home import Home
from p2pnode.config.keys import NodeKey
from p2pnode.config.settings import Settings, check
from p2pnode.errors import ConfigError
from p2pnode.files import replace_file, write_all
from p2pnode.formats import PRIVACY
from p2pnode.json_text import dump_json
from p2pnode.training.accountant import Spending
from p2pnode.training.privacy import Budget, PrivateSums, plan_budget, sample_rate

_PURPOSE = "p2pnode 2026 samples and noise of a private run"

_REMEDY = "Remedy: join by a new home, with data that no other run has seen"

_ROUNDING = 1e-6
"""Relative difference of an ε that two machines compute."""


class PrivateRun(Settings):
    """A run of the home with privacy.

    Args:
        key: the node's public key, in hexadecimal. A run of an earlier key counts in full, as its journal is lost.
        sample_rate: probability with which a sample takes part in a gradient.
        noise_multiplier: deviation of the noise, relative to the largest norm of a sample's gradient.
        local_steps: gradients of a step.
        steps: of the run that take gradients.
        first_step: with which the run begins.
    """

    key: str
    sample_rate: Annotated[float, Field(gt=0, le=1)]
    noise_multiplier: Annotated[float, Field(gt=0)]
    local_steps: Annotated[int, Field(ge=1)]
    steps: Annotated[int, Field(ge=1)]
    first_step: Annotated[int, Field(ge=0)] = 0

    def spending(self, until: int) -> Spending:
        """What the steps before this one spent."""
        steps = max(0, min(until - self.first_step, self.steps))
        return Spending(self.sample_rate, self.noise_multiplier, steps * self.local_steps)

    @property
    def whole(self) -> Spending:
        """What all steps spend."""
        return self.spending(self.first_step + self.steps)


def private_sums(
    home: Home, genesis: Genesis, key: NodeKey, used_steps: Mapping[bytes, int], local_batch: int, samples: int
) -> PrivateSums | None:
    """The samples and the noise of a node, with what is left of its budget; None in a network without privacy.

    Args:
        used_steps: for each network, the first step of which the node has sent nothing, and saved nothing to send.
        local_batch: expected samples in a gradient of this node.
        samples: in the node's data.

    Raises:
        ConfigError: if the budget is spent, the home took part in a run without privacy or would now do so after one
            with it, or its data have changed.
        DiskError: if the disk fails.
    """
    runs, network = _read(home), genesis.network
    before = _spent_elsewhere(runs, network, key, used_steps)
    if genesis.training.privacy is None:
        if before:
            raise ConfigError(
                "privacy: noise hid this home's samples in earlier networks, and this one has none. "
                f"{_REMEDY}; or create the network with --privacy"
            )
        return None
    for other, steps in used_steps.items():
        if other not in runs:
            raise ConfigError(
                f"privacy: this home has sent vectors of {steps} steps without noise in network {other.hex()[:8]}, or "
                f"{home.privacy} is lost. {_REMEDY}"
            )
    training, recipe = genesis.training, genesis.resolved_recipe
    first_step, local_steps = genesis.first_step, recipe.local_steps
    gradient_steps = max(0, recipe.gradient_steps(training.steps) - first_step)  # a change may leave none
    planned_steps = max(1, gradient_steps)
    training = training.model_copy(update={"local_batch": local_batch})
    if network in used_steps:
        budget = _resumed(runs[network], training, samples, before)
    else:
        budget = plan_budget(training, planned_steps * local_steps, samples, before if gradient_steps else ())
        budget = replace(budget, before=before)
        rate, noise = budget.each.sample_rate, budget.each.noise_multiplier
        owner = key.public_key.hex()
        run = PrivateRun(
            key=owner,
            sample_rate=rate,
            noise_multiplier=noise,
            local_steps=local_steps,
            steps=planned_steps,
            first_step=first_step,
        )
        _write(home, runs | {network: run})
    used = max(first_step, used_steps.get(network, 0))
    return PrivateSums(budget, key.secret(_PURPOSE, network), used * local_steps, first_step * local_steps)


def _spent_elsewhere(
    runs: Mapping[bytes, PrivateRun], network: bytes, key: NodeKey, used_steps: Mapping[bytes, int]
) -> tuple[Spending, ...]:
    """What the home spent in other networks, later ones included: it may return to an earlier one."""
    spent = (
        run.spending(used_steps.get(other, 0)) if run.key == key.public_key.hex() else run.whole
        for other, run in runs.items()
        if other != network
    )
    return tuple(each for each in spent if each.sums)


def _resumed(run: PrivateRun, training: Training, samples: int, before: tuple[Spending, ...]) -> Budget:
    rate = sample_rate(training, samples)
    if run.sample_rate != rate:
        raise ConfigError(
            f"privacy: this run began with {run.sample_rate:.4g} of the node's data in a batch, and now it would be "
            f"{rate:.4g}. Remedy: restore the node's data and its local_batch"
        )
    assert training.privacy is not None
    assert training.delta is not None
    budget = Budget(training.privacy, training.delta, run.whole, training.local_batch, before)
    whole = budget.spent(budget.each.sums)
    if whole > (1 + _ROUNDING) * budget.epsilon:
        raise ConfigError(
            f"privacy = {budget.epsilon:g}: other runs have used this node's data since this one began, so its end "
            f"would spend {whole:.4g}. {_REMEDY}"
        )
    return budget


def _read(home: Home) -> dict[bytes, PrivateRun]:
    if not home.privacy.exists():
        return {}
    values = PRIVACY.content(read_json(home.privacy, damaged="restore it from a backup"), home.privacy)
    try:
        return {bytes.fromhex(network): check(PrivateRun, run, home.privacy) for network, run in values.items()}
    except (TypeError, ValueError) as error:
        raise ConfigError(f"{home.privacy}: damaged ({error}). Remedy: restore it from a backup") from error


def _write(home: Home, runs: Mapping[bytes, PrivateRun]) -> None:
    content = dump_json({network.hex(): run.model_dump() for network, run in runs.items()}, indent=2)
    replace_file(home.privacy, lambda fd: write_all(fd, content.encode() + b"\n"))
