"""Keeps a home's privacy budget over all its runs, and over crashes.

The journal of signatures has the steps that the node took part in, in each network. The file `privacy.json` has the
noise of each run. A step counts once the node has signed anything for it, or saved a vector that it will sign. So a
restart spends nothing twice, and a lost file ends the home's private runs instead of renewing its budget.

The file also has marks of the rows that these runs trained on, so that no score reveals them later.
"""

import os
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Annotated

from pydantic import Field

from p2pnode.config.genesis import Genesis, Training
from p2pnode.config.home import Home
from p2pnode.config.keys import NodeKey
from p2pnode.config.settings import Settings, check
from p2pnode.errors import ConfigError
from p2pnode.files import replace_file, write_all
from p2pnode.findings import Finding, unless_bad
from p2pnode.formats import PRIVACY
from p2pnode.json_text import dump_json
from p2pnode.sitedata.site_task import SiteTask
from p2pnode.sitedata.trained_rows import KEY, TrainedRows, read_privacy
from p2pnode.training.accountant import Spending, epsilon, require_budget_left
from p2pnode.training.privacy import SECRET_BYTES, Budget, PrivateSums, plan_budget, sample_rate
from p2pnode.training.registry import TASKS

_PURPOSE = "p2pnode 2026 samples and noise of a private run"

_NEW_HOME = "join by a new home, with data that no other run has seen"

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
        shared: with shared noise, what each step takes from δ. The home's ε then rests on that run's other members.
    """

    key: str
    sample_rate: Annotated[float, Field(gt=0, le=1)]
    noise_multiplier: Annotated[float, Field(gt=0)]
    local_steps: Annotated[int, Field(ge=1)]
    steps: Annotated[int, Field(ge=1)]
    first_step: Annotated[int, Field(ge=0)] = 0
    shared: Annotated[float, Field(ge=0, lt=1, exclude_if=lambda failure: not failure)] = 0.0

    def spending(self, until: int) -> Spending:
        """What the steps before this one spent."""
        steps = max(0, min(until - self.first_step, self.steps))
        return Spending(self.sample_rate, self.noise_multiplier, steps * self.local_steps, self.shared)

    @property
    def whole(self) -> Spending:
        """What all steps spend."""
        return self.spending(self.first_step + self.steps)


def conflicts(home: Home, genesis: Genesis, key: bytes, used_steps: Mapping[bytes, int]) -> Iterator[Finding]:
    """Why the home's other runs forbid it this network. It changes nothing.

    Args:
        key: the node's public key.
        used_steps: as for `private_sums`.
    """
    (_, runs), network, training = _read(home), genesis.network, genesis.training
    before = _spent_elsewhere(runs, network, key, used_steps)
    if training.privacy is None or training.delta is None:
        if before:
            text = "privacy: noise hid this home's samples in earlier networks, and this one has none"
            yield Finding("privacy.dropped", "bad", text, f"take part only in a network with privacy, or {_NEW_HOME}")
    elif (plain := next((other for other in used_steps if other not in runs), None)) is not None:
        text = f"privacy: this home has sent vectors of {used_steps[plain]} steps without noise in network"
        yield Finding("privacy.too-late", "bad", f"{text} {plain.hex()[:8]}, or {home.privacy} is lost", _NEW_HOME)
    elif network in used_steps:
        whole = epsilon([*before, runs[network].whole], training.delta, training.privacy)
        if whole > (1 + _ROUNDING) * training.privacy:
            text = "other runs have used this node's data since this one began, so its end would spend"
            yield Finding("privacy.spent", "bad", f"privacy = {training.privacy:g}: {text} {whole:.4g}", _NEW_HOME)
    elif _gradient_steps(genesis):
        try:
            require_budget_left(training.privacy, training.delta, before)
        except ConfigError as error:
            remedy = f"take part only in a network with a larger budget, or {_NEW_HOME}"
            if genesis.previous is not None:
                remedy = "let the run finish without this change"
            yield replace(Finding.of("privacy.spent", "bad", error), remedy=remedy)


def private_sums(
    home: Home, genesis: Genesis, key: NodeKey, used_steps: Mapping[bytes, int], local_batch: int, samples: int
) -> PrivateSums | None:
    """The samples and the noise of a node, with what is left of its budget; None in a network without privacy.

    Args:
        used_steps: for each network, the first step of which the node has sent nothing, and saved nothing to send.
        local_batch: expected samples in a gradient of this node.
        samples: in the node's data.

    Raises:
        ConfigError: for any of the `conflicts`, or if the node's data have changed.
        DiskError: if the disk fails.
    """
    unless_bad(conflicts(home, genesis, key.public_key, used_steps))  # also with the steps that are saved, but unsigned
    if genesis.training.privacy is None:
        return None
    (rows, runs), network = _read(home), genesis.network
    before = _spent_elsewhere(runs, network, key.public_key, used_steps)
    training, first_step, local_steps = genesis.training, genesis.first_step, genesis.resolved_recipe.local_steps
    gradient_steps = _gradient_steps(genesis)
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
            shared=budget.each.failure,
        )
        _write(home, rows, runs | {network: run})
    used = max(first_step, used_steps.get(network, 0))
    # Shared noise is fresh for each payload, so a home from a backup must not repeat the samples either.
    secret = os.urandom(SECRET_BYTES) if budget.is_shared else key.secret(_PURPOSE, network)
    return PrivateSums(budget, secret, used * local_steps, first_step * local_steps)


def record_rows(
    home: Home, genesis: Genesis, key: bytes, used_steps: Mapping[bytes, int], task: SiteTask
) -> Finding | None:
    """Before a private run trains, remember on which rows. Returns why the site must share no scores, if it must not.

    Args:
        key, used_steps: as for `conflicts`.

    Raises:
        DiskError: if the disk fails.
    """
    if genesis.training.privacy is None or task.name in TASKS:  # the test set of a built-in task is fixed
        return None
    (before, runs), split = _read(home), task.split()
    spent = {network.hex() for network in _spending(runs, key, used_steps)}
    own = {genesis.network.hex(), genesis.first_network.hex(), *(one for one in spent if (home.changes / one).exists())}
    rows = before
    if not (spent & own).issubset(rows.networks) and not task.site.is_unchanged:
        rows = rows.model_copy(update={"lost": True})
    doubt = rows.doubt(split, spent - own)
    if (rows := rows.after(split, own, sure=doubt is None)) != before:
        _write(home, rows, runs)
    if doubt is None:
        return None
    return Finding(
        "privacy.scores-kept", "note", f"this site shares no scores, which have no noise: {doubt[0]}", doubt[1]
    )


def _gradient_steps(genesis: Genesis) -> int:
    """Of this network. A change may leave none."""
    return max(0, genesis.outline.gradient_steps(genesis.training.steps) - genesis.first_step)


def _spent_elsewhere(
    runs: Mapping[bytes, PrivateRun], network: bytes, key: bytes, used_steps: Mapping[bytes, int]
) -> tuple[Spending, ...]:
    """What the home spent in other networks, later ones included: it may return to an earlier one."""
    return tuple(each for other, each in _spending(runs, key, used_steps).items() if other != network)


def _spending(runs: Mapping[bytes, PrivateRun], key: bytes, used_steps: Mapping[bytes, int]) -> dict[bytes, Spending]:
    """Of the networks in which the home has spent anything."""
    spent = {
        network: run.spending(used_steps.get(network, 0)) if run.key == key.hex() else run.whole
        for network, run in runs.items()
    }
    return {network: each for network, each in spent.items() if each.sums}


def _resumed(run: PrivateRun, training: Training, samples: int, before: tuple[Spending, ...]) -> Budget:
    rate = sample_rate(training, samples)
    if run.sample_rate != rate and not run.shared:  # shared noise and its rate suit any number of samples
        raise ConfigError(
            f"privacy: this run began with {run.sample_rate:.4g} of the node's data in a batch, and now it would be "
            f"{rate:.4g}. Remedy: restore the node's data and its local_batch"
        )
    assert training.privacy is not None
    assert training.delta is not None
    return Budget(training.privacy, training.delta, run.whole, training.local_batch, before)


def _read(home: Home) -> tuple[TrainedRows, dict[bytes, PrivateRun]]:
    rows, values = read_privacy(home)
    try:
        return rows, {bytes.fromhex(network): check(PrivateRun, run, home.privacy) for network, run in values.items()}
    except (TypeError, ValueError) as error:
        raise ConfigError(f"{home.privacy}: damaged ({error}). Remedy: restore it from a backup") from error


def _write(home: Home, rows: TrainedRows, runs: Mapping[bytes, PrivateRun]) -> None:
    entries = {network.hex(): run.model_dump() for network, run in runs.items()}
    content = dump_json({"version": PRIVACY.version, **entries, KEY: rows.model_dump()}, indent=2)
    replace_file(home.privacy, lambda fd: write_all(fd, content.encode() + b"\n"))
