"""Short constructors of what members sign to change their network, with the ideal signatures of `tests.ideal`."""

from p2pnode.protocols import change, votes
from p2pnode.protocols.change import Approval, Carried, Commit, Decision, Offer, Prepared, Stop
from p2pnode.protocols.votes import Prepare
from tests.ideal import NETWORK, sign

QUORUM = (0, 1, 2)


def signatures(request, *members):
    """Of these members on one statement."""
    return tuple((member, sign(member, request.statement)) for member in members)


def approval(member, document):
    return Approval(document, sign(member, change.approval(NETWORK, document).statement))


def carried(document, *members):
    return Carried(document, signatures(change.approval(NETWORK, document), *(members or QUORUM)))


def stops(steps):
    """The stops of these members before these steps."""
    return tuple((member, step, sign(member, change.stop(NETWORK, step).statement)) for member, step in steps.items())


def stop(member, step, document):
    return Stop(step, stops({member: step})[0][2], carried(document))


def offer(ballot, wanted):
    """An offer with this outcome."""
    return Offer(ballot, carried(wanted.document), stops({member: wanted.step - member for member in QUORUM}))


def prepare(member, ballot, wanted):
    return Prepare(ballot, wanted.digest, sign(member, votes.prepare(NETWORK, ballot, wanted.digest).statement))


def prepared(ballot, wanted, *members):
    request = votes.prepare(NETWORK, ballot, wanted.digest)
    return Prepared(ballot, wanted, signatures(request, *(members or QUORUM)))


def commit(member, ballot, wanted):
    request = votes.commit(NETWORK, ballot, wanted.digest)
    return Commit(prepared(ballot, wanted), sign(member, request.statement))


def decision(ballot, wanted, *members):
    request = votes.commit(NETWORK, ballot, wanted.digest)
    return Decision(ballot, wanted, signatures(request, *(members or QUORUM)))
