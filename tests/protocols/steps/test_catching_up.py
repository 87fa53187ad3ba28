"""Whatever f peers claim, a node jumps only where its honest peers justify it, and always where they require it."""

from random import Random

import pytest

from p2pnode.protocols.effects import Proposal
from p2pnode.protocols.header import Slot
from p2pnode.protocols.steps.catching_up import catch_up_step
from tests.ideal import A, echo, signed
from tests.stepping import protocol_for

STEP, STEPS, RETAINED = 10, 20, 3


@pytest.mark.parametrize("f", [1, 2, 3])
def test_claims_of_f_peers_neither_cause_a_jump_nor_prevent_one(f):
    random, jumps = Random(f), 0
    for _ in range(200):
        progress = protocol_for(f, STEPS, STEP, retained=RETAINED).progress
        peers, farthest = random.sample(progress.peers(STEP), 4 * f), random.randrange(STEP, STEPS)
        honest = {peer: random.randint(farthest - 2, farthest) for peer in peers[f:]}
        for peer, step in honest.items():
            progress.note_hello(peer, step - RETAINED)
            progress.note_message(peer, Proposal(signed(peer, A, Slot(step))))
            progress.note_message(peer, echo(peer, signed(0, A, Slot(step + 1))))
            progress.note_message(peer, Proposal(signed(peer, A, Slot(step - 1))))  # It was overtaken on the way.
            assert progress.latest_steps[peer] == step
        for liar in peers[:f]:
            progress.note_hello(liar, random.choice([0, STEP + 1, STEPS - 1, 2**40]))
        target, steps = catch_up_step(progress), sorted(honest.values())
        assert steps[-1 - f] <= progress.frontier <= steps[-1]
        if target is None:
            assert steps[-1 - f] <= STEP + RETAINED
        else:
            jumps += 1
            assert steps[-1] > STEP + RETAINED
            assert target == progress.frontier
        assert not progress.has_finisher(peers[:f])
        assert progress.has_finisher(honest) == (steps.count(STEPS - 1) > f)
    assert 50 < jumps < 150
