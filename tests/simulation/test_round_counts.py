"""The counts that `plan` and `cost.md` give for `consensus` are those of simulated rounds with real signatures."""

from collections import Counter
from functools import partial
from math import ceil

import pytest

from p2pnode.config.identity.keys import NodeKey, SignatureVerifier, VerificationCache
from p2pnode.testbed.planning.cost_model import Workload, tally
from tests.simulation.sites import Sites, run

pytestmark = pytest.mark.long


class Counted(Sites):
    """Each member has real keys and its own caches of valid signatures, as a real node does."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.signatures = Counter()

    def _core(self, member, disk, length):
        keys = [NodeKey.of_seed(bytes([one]) * 32) for one in self._members]
        verifier = SignatureVerifier([key.public_key for key in keys], partial(self._counting, "checked"))
        disk.sign_anything = self._counting("signed", keys[member].sign)
        self._verify = VerificationCache(verifier, 10**6)
        core = super()._core(member, disk, length)
        self._verify = SignatureVerifier([key.public_key for key in keys])  # The simulator's own checks do not count.
        return core

    def _counting(self, name, work):
        return lambda *arguments: self.signatures.update([name]) or work(*arguments)


@pytest.mark.parametrize("n", [4, 7, 13])
def test_one_more_round_costs_a_member_what_the_formulas_say(n):
    one, two = (run((0.1,) * n, steps, kind=Counted) for steps in (1, 2))
    f, signatures = two.scenario.f, two.signatures - one.signatures
    planned = tally(Workload(two.scenario.committee, two.scenario.recipe, two.length, 2, 0))
    batches = ceil((n - f - 1) / 8) + ceil(f / 8)
    assert (planned.messages, planned.signed, planned.checked) == (8 * (n - 1), 4 + batches, (n - 1) * (4 + batches))
    assert two.messages - one.messages == n * planned.messages + n - 1, "the leader also sends its offer"
    assert two.bytes - one.bytes == pytest.approx(n * planned.bytes, rel=0.05)
    assert signatures["signed"] == pytest.approx(n * planned.signed, abs=n), "late echoes may need one more"
    assert signatures["checked"] == pytest.approx(n * planned.checked, rel=0.15)
