"""Keeps the privacy account of a home (a node's folder): what each network spent, and which noise the next needs.

A step counts as spent once the node has signed anything for it, or has saved a vector that it will sign. The ledger
reads no file: its caller supplies the stored entries.

A change of the network, such as a new member, does not begin a new run. The next network keeps the sample rate and the
noise, and the node trains only in the steps that it has not yet paid for. The number of steps and the batch can only
fall, so the run spends at most what was planned.
"""

import shlex
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated

import blake3
from pydantic import Field

from p2pnode.config.genesis import Genesis, Training
from p2pnode.config.settings import Settings
from p2pnode.errors import ConfigError
from p2pnode.findings import Finding
from p2pnode.system.network_name import network_name
from p2pnode.training.differential_privacy.accountant import Spending, epsilon, require_budget_left
from p2pnode.training.differential_privacy.private_gradients import Budget, plan_budget, sample_rate

_NEW_HOME = "join by a new home, with data that no other run has seen"

_ROUNDING = 1e-6
"""The check of a begun run lets ε exceed the budget by this fraction, because two machines may round differently."""


class PrivateRun(Settings):
    """This entry of the privacy ledger records a node's sample rate, noise and training steps in one network.

    A run whose network changes has one entry for each of its networks.

    Args:
        key: the node's public key, in hexadecimal. An entry of an earlier key counts as fully spent, because the
            journal that would show its progress is lost.
        sample_rate: the probability with which each sample takes part in a gradient.
        noise_multiplier: the standard deviation of the noise, divided by the largest norm of a sample's gradient.
        local_steps: the number of gradients that the node computes in each step of the network.
        steps: the number of steps in which the node computes gradients. A change of the network may leave none.
        first_step: the number of the first of these steps.
        shared: the probability that each step takes from δ if the members add the noise together, and 0 otherwise. With
            such shared noise, the home's ε also depends on the other members of that run.
        run: the hash of the run's first network, in hexadecimal. It is None if this network is the first.
        group: the column whose persons the node samples. It is None if the node samples single rows.
    """

    key: str
    sample_rate: Annotated[float, Field(gt=0, le=1)]
    noise_multiplier: Annotated[float, Field(gt=0)]
    local_steps: Annotated[int, Field(ge=1)]
    steps: Annotated[int, Field(ge=0)]
    first_step: Annotated[int, Field(ge=0)] = 0
    shared: Annotated[float, Field(ge=0, lt=1, exclude_if=lambda failure: not failure)] = 0.0
    run: Annotated[str | None, Field(exclude_if=lambda run: run is None)] = None
    group: Annotated[str | None, Field(exclude_if=lambda group: group is None)] = None

    def spending(self, until: int) -> Spending:
        """Returns the `Spending` of the noisy sums that this entry releases in the steps before step `until`."""
        steps = max(0, min(until - self.first_step, self.steps))
        return Spending(self.sample_rate, self.noise_multiplier, steps * self.local_steps, self.shared)

    @property
    def whole(self) -> Spending:
        """Returns the noisy sums that the node releases if it completes all steps of this entry, for the accountant."""
        return self.spending(self.first_step + self.steps)


@dataclass(frozen=True)
class Ledger:
    """A ledger tracks the privacy budget that one home (a node's folder) has spent on its data in all its networks.

    It decides whether the home may take part in a network, and with which sample rate and noise.

    Args:
        key: the node's present public key.
        runs: the entries that the home has stored, by the hash of their network.
        used_steps: the first unused step of each network in which the node has used any, by the network's hash. A step
            is unused if the node has sent nothing for it, and has saved nothing to send.
        source: the name of the file that stores the entries, for messages.
        group: as in `PrivateRun`, for the run in question.
        scales: the private scales that the home has paid for, as from `paid_scales`.
    """

    key: bytes
    runs: Mapping[bytes, PrivateRun]
    used_steps: Mapping[bytes, int]
    source: str | Path = "privacy.json"
    group: str | None = None
    scales: Mapping[str, float] = field(default_factory=dict)

    @property
    def spent(self) -> dict[bytes, Spending]:
        """Returns the noisy sums that the home has released so far, by network. Networks without any are left out."""
        spent = {
            network: run.spending(self.used_steps.get(network, 0)) if run.key == self.key.hex() else run.whole
            for network, run in self.runs.items()
        }
        return {network: each for network, each in spent.items() if each.sums}

    def conflicts(self, genesis: Genesis) -> Iterator[Finding]:
        """Yields a finding for each reason why the home's privacy record forbids it to train in this network.

        The home must not train without noise on data that noise protected earlier. It cannot promise privacy for data
        that it has used without noise. And all its runs together must stay within the network's budget.
        """
        training = genesis.training
        if training.privacy is None or training.delta is None:
            if self.spent.keys() - {genesis.network}:
                text = "privacy: noise hid this home's samples in earlier networks, and this one has none"
                remedy = f"take part only in a network with privacy, or {_NEW_HOME}"
                yield Finding("privacy.dropped", "bad", text, remedy)
        elif (plain := next((other for other in self.used_steps if other not in self.runs), None)) is not None:
            text = f"privacy: this home has sent vectors of {self.used_steps[plain]} steps without noise in network"
            text += f" {network_name(plain)}, or {self.source} is lost"
            yield Finding("privacy.too-late", "bad", text, _NEW_HOME)
        elif others := {self.runs[one].group for one in self.spent} - {self.group}:
            # Noise that hides one row does not hide a person, nor does a person's draw hide each further row.
            group = min(others, key=str)
            text = "single rows" if group is None else f"the persons in {group!r}"
            remedy = f"keep that unit by --group {shlex.quote(group or 'none')}, or {_NEW_HOME}"
            yield Finding("privacy.too-late", "bad", f"privacy: this home has spent its budget for {text}", remedy)
        elif _gradient_steps(genesis, genesis.first_step):
            yield from self._overspending(genesis, training.privacy, training.delta)

    def entry(self, genesis: Genesis, local_batch: int, samples: int) -> PrivateRun:
        """Returns the ledger entry, with its sample rate and noise, by which the node trains in this private network.

        The entry is the stored one if the node has already used steps of the network. Otherwise it continues the run of
        an earlier network, or plans a new run. The caller must first check that there are no `conflicts`, and must
        store the entry before the node trains.

        Args:
            local_batch: the expected number of samples in each gradient of this node.
            samples: the number of samples in the node's training data.

        Raises:
            ConfigError: if the node's data or its batch size changed after the run began, or no run fits the budget.
        """
        training = genesis.training.model_copy(update={"local_batch": local_batch})
        rate, continued = sample_rate(training, samples), self._continued(genesis)
        kept_rate = rate if continued is None else min(rate, continued.sample_rate)
        if genesis.network in self.used_steps:
            run = self.runs[genesis.network]
            # The noise was planned for the stored rate. Only shared noise suits any number of samples.
            if run.sample_rate not in (rate, kept_rate) and not run.shared:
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
        """Returns the privacy budget of a node that trains by this entry in the genesis' network.

        The budget combines the genesis' ε and δ, the entry's noisy sums, and what the home has spent in other networks.
        `local_batch` is the expected number of samples in each gradient.
        """
        training = genesis.training
        assert training.privacy is not None
        assert training.delta is not None
        return Budget(training.privacy, training.delta, entry.whole, local_batch, self._spent_elsewhere(genesis))

    def _overspending(self, genesis: Genesis, budget: float, delta: float) -> Iterator[Finding]:
        """Yields a finding if the home's other runs leave too little of the privacy budget ε for this network.

        A run that has begun must be able to reach its end within the budget. A new run needs a useful share of the
        budget.
        """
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
        """Returns the entry for the remaining steps of a run that this network continues after a change of the network.

        The result is None if the network is the first of its run, or if the node is new in that run.
        """
        if genesis.previous is None:
            return None
        training, named = genesis.training, (genesis.first_network, bytes.fromhex(genesis.previous.network))
        # Earlier releases stored no `run`, so the first and the previous network are also found by their hashes.
        parts = {
            network: entry
            for network, entry in self.runs.items()
            if network != genesis.network
            and entry.key == self.key.hex()
            and (network in named or entry.run == genesis.first_network.hex())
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
            group=earlier.group,
        )

    def _planned(self, genesis: Genesis, training: Training, samples: int) -> PrivateRun:
        """Returns the entry for a run in which the node is new, with the least noise that keeps the privacy budget.

        If the genesis fixes the noise, the entry has the largest sample rate that keeps the budget instead.
        """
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
            group=self.group,
        )

    def _spent_elsewhere(self, genesis: Genesis) -> tuple[Spending, ...]:
        """Returns the noisy sums that the home has released in all networks other than this genesis' network.

        Later networks count too, because the home may return to an earlier network. So do all private scales, with this
        network's.
        """
        network, scales = genesis.network, {**self.scales, **paid_scales(genesis)}
        runs = (each for other, each in self.spent.items() if other != network)
        return *runs, *(Spending(1.0, noise, 1) for noise in scales.values())


def paid_scales(genesis: Genesis) -> dict[str, float]:
    """Returns the noise multiplier of a private schema's scales by their digest, or nothing if they are public.

    No member can tell whose tables they came from, so each one pays. Runs that keep the scales pay only once.
    """
    schema = genesis.training.data
    if genesis.training.privacy is None or schema is None or schema.scales_noise is None:
        return {}
    numbers = schema.scales_noise, [(one.centre, one.scale) for one in schema.quantities]
    return {blake3.blake3(repr(numbers).encode()).hexdigest(16): schema.scales_noise}


def _gradient_steps(genesis: Genesis, first_step: int) -> int:
    """Returns the number of the network's steps in which nodes compute gradients, counted from step `first_step` on."""
    return max(0, genesis.outline.gradient_steps(genesis.training.steps) - first_step)
