"""Draws the change that the owners of a simulated network propose, and the time at which they do.

Each kind of change lists what owners might ask for, whether it is sound or not. The product alone decides which of
these documents are possible. So the simulator runs whatever a weaker rule would let through.
"""

from collections.abc import Callable, Iterator, Sequence
from itertools import product
from random import Random
from typing import Any, NamedTuple

from p2pnode.config.changes import ChangeDocument, applies, expulsion, with_proofs
from p2pnode.config.genesis import Genesis, Member
from p2pnode.errors import ConfigError
from p2pnode.protocols.change import STOP_MARGIN
from p2pnode.testbed.simulation.rounds.consortium import Terms, card, first_genesis, name_of
from p2pnode.testbed.simulation.scenario import Scenario

_FORGETTING_STEP = 8
"""After an approval in this step, the members have forgotten their first rounds when the change takes effect."""


class Owners(NamedTuple):
    """The owners of a network, who think of a change.

    Args:
        honest, faulty: the members' names, in the order in which they would leave. The last honest one always stays.
        steps: the rounds that a new schedule leaves after the change, or adds to the run.
        expected: the step in which the change takes effect if no member delays it.
    """

    genesis: Genesis
    honest: Sequence[str]
    faulty: Sequence[str]
    steps: int
    expected: int

    def document(self, remove: Sequence[str] = (), **values: Any) -> ChangeDocument:  # noqa: ANN401  as its fields
        return ChangeDocument(network=self.genesis.network.hex(), remove=tuple(sorted(remove)), **values)

    def newcomers(self, count: int) -> tuple[Member, ...]:
        return tuple(card(name_of(len(self.genesis.members) + index)) for index in range(count))


def _join(owners: Owners) -> Iterator[ChangeDocument]:
    for count in (1, 2):
        yield owners.document(add=owners.newcomers(count))


def _leave(owners: Owners) -> Iterator[ChangeDocument]:
    for count in range(1, len(owners.honest)):
        yield owners.document(owners.honest[:count])
    for name in owners.faulty[:1]:
        yield owners.document([name])


def _expel(owners: Owners) -> Iterator[ChangeDocument]:
    for name in owners.faulty[:1]:
        yield expulsion(owners.genesis, name)


def _lower_f(owners: Owners) -> Iterator[ChangeDocument]:
    """Any number of honest and of proven faulty members leave. Or a faulty one returns under another name."""
    lower = sorted({0, owners.genesis.f - 1}) if owners.genesis.f else []
    for f, honest, faulty in product(lower, range(len(owners.honest)), range(len(owners.faulty) + 1)):
        change = owners.document([*owners.honest[:honest], *owners.faulty[:faulty]], f=f)
        yield with_proofs(owners.genesis, change, owners.faulty)
    for f, name in product(lower, owners.faulty[:1]):
        renamed = card(name_of(len(owners.genesis.members)), key_name=name)
        yield with_proofs(owners.genesis, owners.document([name], add=(renamed,), f=f), owners.faulty)


def _replace(owners: Owners) -> Iterator[ChangeDocument]:
    """A new member takes the place of an old one, or members get new keys."""
    for name in owners.honest[:-1][:1]:
        yield owners.document([name], add=owners.newcomers(1))
    for names in (*(owners.honest[:count] for count in range(1, len(owners.honest))), owners.faulty[:1]):
        if names:
            yield owners.document(replace=tuple(card(name, f"new {name}") for name in sorted(names)))


def _raise_f(owners: Owners) -> Iterator[ChangeDocument]:
    for count in range(4):
        yield owners.document(add=owners.newcomers(count), f=owners.genesis.f + 1)


def _move(owners: Owners) -> Iterator[ChangeDocument]:
    yield owners.document(replace=(card(owners.honest[0]).model_copy(update={"address": "moved.invalid:7000"}),))


def _fewer_steps(owners: Owners) -> Iterator[ChangeDocument]:
    for steps in (1, min(owners.expected + owners.steps, owners.genesis.training.steps - 1)):
        yield owners.document(steps=steps)


def _more_steps(owners: Owners) -> Iterator[ChangeDocument]:
    yield owners.document(steps=owners.genesis.training.steps + owners.steps)


def _batch(owners: Owners) -> Iterator[ChangeDocument]:
    batch = owners.genesis.training.local_batch
    for new in (batch // 2, 2 * batch):
        yield owners.document(local_batch=new)


def _rate(owners: Owners) -> Iterator[ChangeDocument]:
    yield owners.document(lr=owners.genesis.training.lr / 2)
    yield owners.document(momentum=0.5)
    yield owners.document(lr_decay_every=10)


CHANGES: dict[str, Callable[[Owners], Iterator[ChangeDocument]]] = {
    "join": _join,
    "leave": _leave,
    "expel": _expel,
    "lower-f": _lower_f,
    "replace": _replace,
    "raise-f": _raise_f,
    "move": _move,
    "fewer-steps": _fewer_steps,
    "more-steps": _more_steps,
    "batch": _batch,
    "rate": _rate,
}
"""Name → the documents of this kind that owners might propose."""


def possible_changes(
    n: int, byzantine: int, f: int, collusion: int = 0, *, shared_noise: bool = False
) -> tuple[str, ...]:
    """Returns the kinds of change of which the product accepts a document in such a network."""
    try:
        genesis = first_genesis(Terms(n, f, collusion, shared_noise, steps=2 * STOP_MARGIN))
    except ConfigError:
        return ()
    names = [member.name for member in genesis.members]
    owners = Owners(genesis, names[byzantine:], names[:byzantine], steps=1, expected=STOP_MARGIN)
    return tuple(name for name, kind in CHANGES.items() if any(applies(genesis, one.encoded) for one in kind(owners)))


class Proposal(NamedTuple):
    """A change of a network, which each honest owner approves once its node has reached the step `approved_in`."""

    genesis: Genesis
    change: ChangeDocument
    approved_in: int


def draw_proposal(scenario: Scenario, random: Random) -> Proposal:
    """Draws a network and a change of the scenario's kind, which must be among the `possible_changes`.

    Half of the networks are private, if the product accepts such a change in a private network.
    """
    assert scenario.change is not None
    run_steps, approved_in = _draw_timing(scenario, random)
    expected = min(approved_in + STOP_MARGIN, run_steps)
    honest, faulty = (
        [name_of(member) for member in random.sample(members, len(members))]
        for members in (scenario.honest, scenario.byzantine_members)
    )
    recipe = scenario.recipe
    for private in (random.random() < 0.5, False):
        terms = Terms(scenario.nodes, scenario.f, recipe.collusion, recipe.shares_noise, run_steps, private)
        genesis = first_genesis(terms)
        changes = list(CHANGES[scenario.change](Owners(genesis, honest, faulty, scenario.steps, expected)))
        for change in random.sample(changes, len(changes)):
            if applies(genesis, change.encoded):
                return Proposal(genesis, _shortened(change, run_steps, expected + scenario.steps), approved_in)
    raise AssertionError(f"the product accepts no change of the kind {scenario.change}")


def _draw_timing(scenario: Scenario, random: Random) -> tuple[int, int]:
    """Returns the steps of the run, and the step of the approval. Runs have few lengths, as each needs its noise."""
    steps = scenario.steps
    early = 4 * STOP_MARGIN + steps, random.choice((0, 1, _FORGETTING_STEP))
    near_the_end = STOP_MARGIN + 1 + steps, random.randint(1, steps)
    at_the_end = steps + 1, random.choice((0, steps, steps + 1))
    late = [near_the_end, near_the_end, at_the_end]
    return random.choice(late if scenario.change == "more-steps" else [early, early, *late])


def _shortened(change: ChangeDocument, run_steps: int, steps: int) -> ChangeDocument:
    """An early change also ends the run after so many steps, since further rounds would show nothing new."""
    is_early = change.steps is None and steps < run_steps - STOP_MARGIN
    return change.model_copy(update={"steps": steps}) if is_early else change
