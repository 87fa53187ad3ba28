"""Defines the faults to inject into a testnet, draws random ones, and checks how the network recovered.

Perturbations run one after another, in the order of the file. Each one waits until the network has recovered from the
one before.
"""

import json
import random
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Literal, get_args

from pydantic import Field

from p2pnode.config.settings import Settings, load
from p2pnode.errors import ConfigError

Kind = Literal["kill", "restart", "pause", "power-cut", "full", "liar", "disconnect", "partition", "slow"]

Names = Annotated[tuple[str, ...], Field(min_length=1, strict=False)]
Seconds = Annotated[float, Field(ge=0, le=86400)]

RANDOM = "random"
"""Selects random perturbations instead of a file. `random=N` draws N of them."""

_DAY_S = 86400.0

RECOVER_S = 10.0
"""Default limit in seconds until every healthy node must step again."""

DIVERGED = 0.1
"""Largest final distance of the models after a partition, relative to their norm.

Under every attack that a recipe tolerates, the remaining exchanges leave less than half of it.
"""

DRAWN = (3, 5)
DRAWN_S = (0.2, 3.0)
DRAWN_MEGABITS = (0.5, 5.0)
"""Ranges of random perturbations: their number, durations in seconds, and the rates of slow links."""

DRAWN_SHARE = 0.35
"""Random perturbations start within this share of the steps, so that models can recover afterwards."""

ALL_KILLED = 0.5
"""Probability that a random kill hits all nodes at once."""


class Perturbation(Settings):
    """One fault, injected into some nodes.

    Args:
        kind: `kill`, `restart` and `pause` send SIGKILL, SIGTERM and SIGSTOP. `power-cut` is `kill`, and loses which
            signatures the disk had not yet made durable. `full` fills the disk. `liar` restarts the nodes as Byzantine
            nodes. `disconnect` cuts each off from every peer, `partition` from the nodes that are not listed, `slow`
            limits their links: these need `--engine netns`. With `--relay`, the first two cut the nodes off from the
            relay.
        nodes: names of the nodes; one side of a partition.
        at_step: start when every healthy node has reached this step. Give either this or `at_s`. With
            `--leave-one-out`, the steps count on through all runs.
        at_s: start this many seconds after the first step.
        for_s: duration in seconds. Kind `liar` is permanent and has none.
        megabits: rate of a slow link, 10⁶ bits a second.
    """

    kind: Kind = Field(description=f"choose one of {', '.join(get_args(Kind))}")
    nodes: Names = Field(description='list the names of nodes, as ["node0", "node3"]; of a partition those on one side')
    at_step: Annotated[int, Field(ge=1)] | None = Field(None, description="choose the step at which it starts, from 1")
    at_s: Seconds | None = Field(None, description="choose how many seconds after the first step it starts")
    for_s: Seconds | None = Field(None, description="choose how many seconds it lasts, up to a day")
    megabits: Annotated[float, Field(ge=0.01, le=1e6)] | None = Field(None, description="choose a rate, from 0.01 on")

    def __str__(self) -> str:
        return f"{self.kind} of {', '.join(self.nodes)}"


class Perturbations(Settings):
    """The faults to inject into a testnet, in order.

    Args:
        recover_s: time within which every healthy node steps again after each perturbation.
        perturbation: one table for each.
    """

    recover_s: Annotated[float, Field(gt=0, le=86400)] = Field(
        RECOVER_S, description="choose within how many seconds every healthy node must step again"
    )
    perturbation: Annotated[tuple[Perturbation, ...], Field(min_length=1, strict=False)] = Field(
        description="write a table [[perturbation]] for each, with kind, nodes, at_step or at_s, and for_s"
    )

    @classmethod
    def load(cls, path: Path, net: TestnetTopology | None = None) -> Perturbations:
        """Reads a file of perturbations. If a network is given, it must be able to run them."""
        found = load(cls, path, "name a file, or random")
        return found if net is None else found.checked(net, path)

    def checked(self, net: TestnetTopology, source: str | Path) -> Perturbations:
        """Return self, if this network can run every perturbation.

        Raises:
            ConfigError: naming source, key, cause and remedy of the first mistake.
        """
        byzantine = set(net.byzantine)
        for number, one in enumerate(self.perturbation):
            for mistake in _mistakes(one, net, byzantine):
                raise mistake.reworded(f"{source}: perturbation.{number}.{mistake.text}")
            if one.kind == "liar":
                byzantine.update(one.nodes)
        return self

    def toml(self) -> str:
        """The perturbations as a file for `load`."""
        lines = [f"recover_s = {self.recover_s!r}"]
        for one in self.perturbation:
            lines += ["", "[[perturbation]]"]
            lines += [f"{key} = {json.dumps(value)}" for key, value in one.model_dump(exclude_none=True).items()]
        return "\n".join(lines) + "\n"


@dataclass(frozen=True, slots=True)
class TestnetTopology:
    """The network that the faults are injected into. Its `engine` supports the kinds in `faults`.

    By its settings, a recovery may take `slack_s` longer than `RECOVER_S`.
    """

    honest: tuple[str, ...]
    byzantine: tuple[str, ...]
    f: int
    steps: int
    engine: str
    faults: tuple[Kind, ...]
    slack_s: float = 0.0

    @property
    def names(self) -> tuple[str, ...]:
        return self.honest + self.byzantine


def draw(seed: int, net: TestnetTopology, count: int | None = None) -> Perturbations:
    """Draw random perturbations that fit the network. Equal arguments give equal results.

    No kind repeats while another possible one is still missing.
    """
    chance = random.Random(f"perturb {seed}")
    count = min(count or chance.randint(*DRAWN), max(1, net.steps - 1))
    moments = sorted(chance.sample(range(1, max(2, count + 1, int(DRAWN_SHARE * net.steps))), count))
    healthy = list(net.honest)
    drawn: list[Perturbation] = []
    for moment in moments:
        spare = min(net.f - len(net.names) + len(healthy), len(healthy) - 1)
        possible = [kind for kind in net.faults if _possible(kind, len(net.names), spare)]
        kind = chance.choice([kind for kind in possible if all(one.kind != kind for one in drawn)] or possible)
        if kind == "partition":
            nodes = tuple(sorted(chance.sample(net.names, chance.randint(1, len(net.names) - 1))))
        elif kind in ("kill", "power-cut") and chance.random() < ALL_KILLED:
            nodes = net.names
        else:
            nodes = (chance.choice(healthy),)
        if kind == "liar":
            healthy.remove(nodes[0])
        for_s = None if kind == "liar" else round(chance.uniform(*DRAWN_S), 1)
        megabits = round(chance.uniform(*DRAWN_MEGABITS), 1) if kind == "slow" else None
        drawn.append(Perturbation(kind=kind, nodes=nodes, at_step=moment, for_s=for_s, megabits=megabits))
    return Perturbations(recover_s=min(RECOVER_S + net.slack_s, _DAY_S), perturbation=tuple(drawn))


def _possible(kind: Kind, nodes: int, spare: int) -> bool:
    return spare > 0 if kind == "liar" else nodes > 1 or kind not in ("disconnect", "partition", "slow")


def _mistakes(one: Perturbation, net: TestnetTopology, byzantine: set[str]) -> Iterator[ConfigError]:
    """Yield an error for each mistake in a perturbation. The text of each error begins with the wrong key.

    `byzantine` lists the nodes that are Byzantine when the perturbation starts.
    """
    for name in one.nodes:
        if name not in net.names:
            yield ConfigError(
                f"nodes: no node is called {name!r}",
                remedy=f"choose among {', '.join(net.names)}",
                code="perturbation.unknown-node",
            )
        elif one.kind == "liar" and name in byzantine:
            yield ConfigError(
                f"nodes: {name} is Byzantine already",
                remedy="choose an honest node",
                code="perturbation.already-byzantine",
            )
    if len(set(one.nodes)) < len(one.nodes):
        yield ConfigError(
            "nodes: a name appears twice", remedy="list each node once", code="perturbation.repeated-node"
        )
    if (one.at_step is None) == (one.at_s is None):
        yield ConfigError(
            "at_step: it needs one start", remedy="write either at_step or at_s", code="perturbation.needs-one-start"
        )
    if (one.at_step or 0) >= net.steps:
        yield ConfigError(
            f"at_step: {one.at_step} is not before the last step, {net.steps}",
            remedy="choose an earlier one",
            code="perturbation.starts-too-late",
        )
    if one.kind != "liar" and one.for_s is None:
        yield ConfigError(
            "for_s: it is missing", remedy="choose how many seconds it lasts", code="perturbation.no-duration"
        )
    if one.kind == "liar" and one.for_s is not None:
        yield ConfigError(
            "for_s: a Byzantine node stays one", remedy="leave it out", code="perturbation.unexpected-duration"
        )
    if (one.kind == "slow") != (one.megabits is not None):
        yield ConfigError(
            "megabits: only kind slow has a rate, and it needs one",
            remedy="write it there, or leave it out here",
            code="perturbation.misplaced-rate",
        )
    if one.kind not in net.faults:
        yield ConfigError(
            f"kind: --engine {net.engine} cannot inject {one.kind}",
            remedy="use --engine netns",
            code="perturbation.unsupported-by-engine",
        )
    if one.kind == "partition" and len(one.nodes) == len(net.names):
        yield ConfigError(
            "nodes: the other side is empty", remedy="list the nodes of one side only", code="perturbation.empty-side"
        )
    if one.kind == "liar" and (count := len(byzantine | set(one.nodes))) > net.f:
        yield ConfigError(
            f"nodes: {count} nodes would be Byzantine, and f = {net.f}",
            remedy="choose a larger --f, or fewer nodes",
            code="perturbation.byzantine-above-f",
        )


@dataclass(frozen=True, slots=True)
class Split:
    """The result of a partition.

    Args:
        sides: number of nodes on each side.
        quorum: the fewest nodes that can take a step, which is n−f.
        stepped: nodes that took a step on a side without a quorum.
    """

    sides: tuple[int, ...]
    quorum: int
    stepped: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Recovery:
    """The recovery from a perturbation.

    Args:
        first_s: seconds until any node took a new step; None if none did in time.
        seconds: seconds until every healthy node had stepped again; None if one did not in time.
        missing: healthy nodes that did not step in time.
        split: the result of a disconnect or partition.
        lost: a sentence for each node that lost stored data in a restart.
    """

    first_s: float | None
    seconds: float | None
    missing: tuple[str, ...] = ()
    split: Split | None = None
    lost: tuple[str, ...] = ()


def verdict(
    planned: Perturbations,
    recovered: Sequence[Recovery],
    accused: Sequence[str],
    byzantine: Sequence[str],
    disagreement: float,
) -> list[str]:
    """Describe each broken guarantee in a sentence.

    Args:
        recovered: the recovery from each perturbation that ran, in order.
        accused: nodes against which an honest one has evidence, or has logged a fault.
        byzantine: nodes that were Byzantine at any time.
        disagreement: distance of the healthy nodes' final models, relative to their norm.
    """
    failures = []
    for one, outcome in zip(planned.perturbation, recovered, strict=False):
        if outcome.missing:
            failures.append(f"{one}: {', '.join(outcome.missing)} did not step again within {planned.recover_s:g} s")
        if outcome.split is not None and outcome.split.stepped:
            failures.append(f"{one}: {', '.join(outcome.split.stepped)} stepped without a quorum")
        failures += [f"{one}: {sentence}" for sentence in outcome.lost]
    for one in planned.perturbation[len(recovered) :][:1]:
        failures.append(f"{one}: the network finished before it started. Remedy: start it earlier, or train longer")
    if any(outcome.split is not None for outcome in recovered) and disagreement > DIVERGED:
        failures.append(f"the nodes' models diverged: they disagree by {disagreement:.4f}")
    return failures + [f"{name} is accused, and was honest" for name in sorted(set(accused) - set(byzantine))]
