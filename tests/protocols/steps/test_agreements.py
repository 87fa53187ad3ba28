"""A vector reaches every live agreement that awaits it, however many others have named the same digest."""

from itertools import combinations

import pytest

from p2pnode.protocols.effects import Proposal, ReportFault, Send
from p2pnode.protocols.header import Slot
from tests.ideal import A, signed
from tests.stepping import only, protocol_for


@pytest.mark.parametrize("is_valid", [True, False])
@pytest.mark.parametrize("oldest", range(5))
def test_retiring_old_steps_takes_no_awaited_vector_from_the_others(oldest, is_valid):
    for steps in (steps for count in (1, 2, 3) for steps in combinations(range(4), count)):
        protocol = protocol_for(1)
        agreements = protocol.agreements
        for step in steps:
            [accept] = agreements.of(Slot(step)).handle(1, Proposal(signed(1, A, Slot(step))))
            agreements.await_vector(accept.header)
        protocol.progress.jump(oldest)
        agreements.retire()
        live = [step for step in steps if step >= oldest]
        assert [request.step for request in agreements.pending_signatures(A)] == live
        assert (len(agreements), bool(agreements._awaiting)) == (len(live), bool(live))
        if is_valid:
            assert [echo.message.slot.step for echo in only(Send, agreements.vector_received(A))] == live
        else:
            assert len(only(ReportFault, agreements.vector_invalid(A))) == len(live)
        assert not agreements._awaiting
