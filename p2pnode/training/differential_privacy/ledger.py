"""A home's account of privacy: what each network has spent, and with which noise the next one keeps the budget.

A step counts once the node has signed anything for it, or saved a vector that it will sign. The ledger reads no file.

A change of the network begins no new run. The next network keeps the sample rate and the noise, and trains only in the
steps that the node has not paid for. Its steps and its batch can only fall, so the run spends at most what was planned.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

from pydantic import Field

from p2pnode.config.genesis import Genesis, Training
from p2pnode.config.settings import Settings
from p2pnode.errors import ConfigError
from p2pnode.findings import Finding
from p2pnode.training.differential_privacy.accountant import Spending, epsilon, require_budget_left
from p2pnode.training.differential_privacy.private_gradients import Budget, plan_budget, sample_rate

_NEW_HOME = "join by a new home, with data that no other run has seen"

_ROUNDING = 1e-6
"""Relative difference of an ε that two machines compute."""


class PrivateRun(Settings):
    """The part of a private run that one network takes.

    Args:
        key: the node's public key, in hexadecimal. A run of an earlier key counts in full, as its journal is lost.
        sample_rate: probability with which a sample takes part in a gradient.
        noise_multiplier: deviation of the noise, relative to the largest norm of a sample's gradient.
        local_steps: gradients of a step.
        steps: the number of steps in which the node takes gradients. A change of the network may leave none.
        first_step: the first of these steps.
        shared: with shared noise, what each step takes from δ. The home's ε then rests on that run's other members.
        run: the hash of the run's first network, in hexadecimal, if this is a later one.
    """

    key: str
    sample_rate: Annotated[float, Field(gt=0, le=1)]
    noise_multiplier: Annotated[float, Field(gt=0)]
    local_steps: Annotated[int, Field(ge=1)]
    steps: Annotated[int, Field(ge=0)]
    first_step: Annotated[int, Field(ge=0)] = 0
    shared: Annotated[float, Field(ge=0, lt=1, exclude_if=lambda failure: not failure)] = 0.0
    run: Annotated[str | None, Field(exclude_if=lambda run: run is None)] = None

    def spending(self, until: int) -> Spending:
        """What the steps before this one spent."""
        steps = max(0, min(until - self.first_step, self.steps))
        return Spending(self.sample_rate, self.noise_multiplier, steps * self.local_steps, self.shared)

    @property
    def whole(self) -> Spending:
        """What all steps spend."""
        return self.spending(self.first_step + self.steps)


@dataclass(frozen=True)
class Ledger:
    """The private runs of one home.

    Args:
        key: the node's public key.
        runs: the entries that the home has stored, by network.
        used_steps: for each network, the first step of which the node has sent nothing, and saved nothing to send.
        source: names the file of the entries in messages.
    """

    key: bytes
    runs: Mapping[bytes, PrivateRun]
    used_steps: Mapping[bytes, int]
    source: str | Path = "privacy.json"

    @property
    def spent(self) -> dict[bytes, Spending]:
        """The sums of each network in which the home has spent anything."""
        spent = {
            network: run.spending(self.used_steps.get(network, 0)) if run.key == self.key.hex() else run.whole
            for network, run in self.runs.items()
        }
        return {network: each for network, each in spent.items() if each.sums}

    def conflicts(self, genesis: Genesis) -> Iterator[Finding]:
        """Yields the reasons why the home's other runs forbid it this network."""
        training, before = genesis.training, self._spent_elsewhere(genesis)
        if training.privacy is None or training.delta is None:
            if before:
                text = "privacy: noise hid this home's samples in earlier networks, and this one has none"
                remedy = f"take part only in a network with privacy, or {_NEW_HOME}"
                yield Finding("privacy.dropped", "bad", text, remedy)
        elif (plain := next((other for other in self.used_steps if other not in self.runs), None)) is not None:
            text = f"privacy: this home has sent vectors of {self.used_steps[plain]} steps without noise in network"
            yield Finding("privacy.too-late", "bad", f"{text} {plain.hex()[:8]}, or {self.source} is lost", _NEW_HOME)
        elif _gradient_steps(genesis, genesis.first_step):
            yield from self._overspending(genesis, training.privacy, training.delta)

    def entry(self, genesis: Genesis, local_batch: int, samples: int) -> PrivateRun:
        """Returns the entry that the home must have stored before it trains in a private network without `conflicts`.

        Args:
            local_batch: expected samples in a gradient of this node.
            samples: in the node's data.

        Raises:
            ConfigError: if the node's data have changed, or are too few for the budget.
        """
        training = genesis.training.model_copy(update={"local_batch": local_batch})
        rate, continued = sample_rate(training, samples), self._continued(genesis)
        kept_rate = rate if continued is None else min(rate, continued.sample_rate)
        if genesis.network in self.used_steps:
            run = self.runs[genesis.network]
            if run.sample_rate not in (rate, kept_rate) and not run.shared:  # shared noise suits any number of samples
                raise ConfigError(
                    f"privacy: this run began with {run.sample_rate:.4g} of the node's data in a batch, and now it "
                    f"would be {rate:.4g}",
                    remedy="restore the node's data and its local_batch",
                    code="privacy.sample-rate-changed",
                )
            return run
        if continued is None:
            return self._planned(genesis, training, samples)
        return continued.model_copy(update={"sample_rate": kept_rate})

    def budget(self, genesis: Genesis, entry: PrivateRun, local_batch: int) -> Budget:
        """Returns the budget of a node that trains by this entry."""
        training = genesis.training
        assert training.privacy is not None
        assert training.delta is not None
        return Budget(training.privacy, training.delta, entry.whole, local_batch, self._spent_elsewhere(genesis))

    def _overspending(self, genesis: Genesis, budget: float, delta: float) -> Iterator[Finding]:
        """A run that has begun must keep the budget to its end. A new run needs a useful share of the budget."""
        before = self._spent_elsewhere(genesis)
        begun = self.runs[genesis.network] if genesis.network in self.used_steps else self._continued(genesis)
        if begun is None:
            try:
                require_budget_left(budget, delta, before)
            except ConfigError as error:
                remedy = f"take part only in a network with a larger budget, or {_NEW_HOME}"
                yield Finding("privacy.spent", "bad", error.text, remedy)
        elif (whole := epsilon([*before, begun.whole], delta, budget)) > (1 + _ROUNDING) * budget:
            text = "other runs have used this node's data since this one began, so its end would spend"
            yield Finding("privacy.spent", "bad", f"privacy = {budget:g}: {text} {whole:.4g}", _NEW_HOME)

    def _continued(self, genesis: Genesis) -> PrivateRun | None:
        """Returns the rest of the run that this network continues; None if the node is new in that run."""
        if genesis.previous is None:
            return None
        training, named = genesis.training, (genesis.first_network, bytes.fromhex(genesis.previous.network))
        parts = {
            network: entry
            for network, entry in self.runs.items()
            if network != genesis.network
            and entry.key == self.key.hex()
            and (network in named or entry.run == genesis.first_network.hex())  # earlier releases stored no `run`
        }
        if not parts:
            return None
        earlier = max(parts.values(), key=lambda entry: (entry.first_step, -entry.sample_rate))
        # The node may have paid for steps that an earlier network did not complete. It does not pay for them again.
        first_step = max(genesis.first_step, earlier.first_step, *(self.used_steps.get(one, 0) for one in parts))
        return PrivateRun(
            key=earlier.key,
            sample_rate=earlier.sample_rate,
            noise_multiplier=training.noise_multiplier or earlier.noise_multiplier,
            local_steps=genesis.outline.local_steps,
            steps=_gradient_steps(genesis, first_step),
            first_step=first_step,
            shared=0.0 if training.noise_multiplier is None else training.noise.failure,
            run=genesis.first_network.hex(),
        )

    def _planned(self, genesis: Genesis, training: Training, samples: int) -> PrivateRun:
        """Returns the entry of a new run, with the least noise that keeps the budget."""
        steps, local_steps = _gradient_steps(genesis, genesis.first_step), genesis.outline.local_steps
        before = self._spent_elsewhere(genesis) if steps else ()
        each = plan_budget(training, max(1, steps) * local_steps, samples, before).each
        return PrivateRun(
            key=self.key.hex(),
            sample_rate=each.sample_rate,
            noise_multiplier=each.noise_multiplier,
            local_steps=local_steps,
            steps=steps,
            first_step=genesis.first_step,
            shared=each.failure,
            run=None if genesis.previous is None else genesis.first_network.hex(),
        )

    def _spent_elsewhere(self, genesis: Genesis) -> tuple[Spending, ...]:
        """What the home spent in other networks, later ones included: it may return to an earlier one."""
        network = genesis.network
        return tuple(each for other, each in self.spent.items() if other != network)


def _gradient_steps(genesis: Genesis, first_step: int) -> int:
    """Returns how many steps of the network take gradients, from this step on."""
    return max(0, genesis.outline.gradient_steps(genesis.training.steps) - first_step)
