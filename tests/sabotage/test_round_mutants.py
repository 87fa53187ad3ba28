"""An ordinary sweep of `consensus` notices if a Byzantine member can cost unbounded time or bytes.

Each test begins at the first seed that notices its mutant. If the protocol's messages change, it searches further.
"""

import json

import pytest
from typer.testing import CliRunner

from p2pnode.cli import app
from p2pnode.protocols.rounds.timing.patience import Attendance
from p2pnode.protocols.rounds.transfers import downloads, sources
from p2pnode.protocols.rounds.transfers.downloads import Downloads, Source
from p2pnode.protocols.rounds.transfers.serving import Serving

SEEDS = 200


def asks_in_ring_order_with_doubling_pauses(patch):
    ask = Downloads._ask

    def ring(peers, digest, me):
        return sorted(peers, key=lambda peer: (peer <= me, peer))

    def of_all_present(vouches, me, position, own, nbytes):
        slots = sorted({slot for slot in vouches.at.values() if slot >= position}, reverse=True)
        states = [(slot, state) for slot in slots if (state := vouches.vouched(slot)) not in (None, own)]
        return [
            Source(one, slot, state, nbytes) for slot, state in states for one in ring(vouches.present(slot), b"", me)
        ]

    def ask_and_double(self, name, source):
        request, asked = ask(self, name, source), self._searches[name].asked
        asked[source.peer].pause *= 2 ** (len(asked) - 1)
        return request

    patch.setattr(sources, "shuffled", ring)
    patch.setattr(sources, "of_states", of_all_present)
    patch.setattr(Downloads, "_ask", ask_and_double)
    patch.setattr(Downloads, "_fail", lambda *_: None)


def trusts_the_head_of_a_transfer(patch):
    def allowed(request):
        return request.sent + request.pause + (request.turn is not None) * request.source.nbytes / 250_000

    patch.setattr(downloads._Request, "allowed", property(allowed))
    patch.setattr(Downloads, "_fail", lambda *_: None)


def forgives_all_who_are_in_time(patch):
    patch.setattr(Attendance, "came_late", lambda *_: None)


def serves_for_free(patch):
    start = Serving.__init__

    def start_without_budgets(self, *arguments):
        start(self, *arguments)
        for budget in self._budgets.values():
            budget.charge = lambda *_: None

    patch.setattr(Serving, "__init__", start_without_budgets)


MUTANTS = [
    (asks_in_ring_order_with_doubling_pauses, "--nodes 25 --byzantine 8 --steps 1", 129, "round time"),
    (trusts_the_head_of_a_transfer, "--steps 4", 19, "inclusion|round time"),
    (forgives_all_who_are_in_time, "--steps 16", 23, "total time"),
    (serves_for_free, "--steps 4", 25, "bytes served"),
]


def broken(options, seed):
    """The guarantee that one seed of the sweep finds broken."""
    arguments = f"simulate --recipe consensus {options} --json --seeds 1 --first-seed {seed}"
    return next((one["found"] for one in json.loads(CliRunner().invoke(app, arguments).stdout)["broken"]), None)


@pytest.mark.parametrize(
    ("mutate", "options", "first", "guarantees"), MUTANTS, ids=[one[0].__name__ for one in MUTANTS]
)
def test_sweep_notices_the_mutant_and_passes_the_real_code(mutate, options, first, guarantees):
    with pytest.MonkeyPatch.context() as patch:
        mutate(patch)
        seed, found = next((seed, found) for seed in range(first, SEEDS) if (found := broken(options, seed)))
    assert found.partition(":")[0] in guarantees.split("|"), (seed, found)
    assert broken(options, seed) is None
