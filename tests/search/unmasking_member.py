"""The real objects of one honest member, as numbered states: its `Unmasking`, and its `MaskedWork` with the log.

The functions here connect the two as `Rounds` and `MaskedDriver` do, and decide nothing themselves.
"""

import io
import pickle
from threading import Event
from typing import NamedTuple
from weakref import WeakValueDictionary

import numpy as np

from p2pnode.node.rounds.masked.updates import MaskedUpdates
from p2pnode.node.rounds.masked.work import MaskedWork
from p2pnode.node.rounds.payloads import recover
from p2pnode.protocols.committee import Committee
from p2pnode.protocols.protocol import Context
from p2pnode.protocols.rounds.effects import ApplyChoice, SendUpdate
from p2pnode.protocols.rounds.transfers.downloads import Incoming
from p2pnode.protocols.rounds.transfers.holdings import Holdings
from p2pnode.protocols.rounds.unmasking import Unmasking
from p2pnode.storage.round_log import Forgotten
from p2pnode.testbed.simulation.rounds.machine import SimulatedLog
from tests.search.graph import Broken
from tests.search.members import Numbering, frozen


class PickledStates:
    """Numbers states and makes each call only once, like `LocalStates`, but copies by `pickle`.

    That also copies arrays, and makes the many calls that change nothing several times cheaper.

    Args:
        key: merges further states, whose pickles differ, by returning equal values for them.
    """

    def __init__(self, key=None):
        self._key = key
        self._keys, self._pickles, self._numbers, self._calls = Numbering(), [], {}, {}

    def number(self, state):
        data = _pickled(state, by_value=True)
        if data not in self._numbers:
            self._numbers[data] = self._keys.number(data if self._key is None else self._key(state))
            if len(self._keys) > len(self._pickles):
                self._pickles.append(_pickled(state))
        return self._numbers[data]

    def copy(self, number):
        return pickle.loads(self._pickles[number])

    def call(self, number, function, *arguments):
        """Runs `function(state, *arguments)` on a copy, once. Returns the number of the next state, and the result."""
        key = number, function, arguments
        if (outcome := self._calls.get(key)) is None:
            state = self.copy(number)
            try:
                result = function(state, *arguments)
            except Exception as error:
                raise Broken("no crash", f"{function.__name__}{arguments} raises {error!r}") from error
            outcome = self._calls[key] = self.number(state), result
        return outcome


def _pickled(state, *, by_value=False):
    """With `by_value`, the bytes do not show which fields name the same object, so they serve as a key."""
    pickler = pickle.Pickler(file := io.BytesIO())
    pickler.fast, pickler.dispatch_table = by_value, _CREATED_ANEW
    pickler.dump(state)
    return file.getvalue()


_CREATED_ANEW = dict.fromkeys((Event, WeakValueDictionary), lambda one: (type(one), ()))
"""A worker's flag for its training, and its caches of bytes that are being sent."""


class Member:
    """All states of one member's core and worker that the search has met."""

    def __init__(self, rounds, me):
        self.cores, self.workers = PickledStates(key=frozen), PickledStates()
        self._rounds, self._me, self._restarts = rounds, me, {}

    def start(self, slot):
        """Returns the numbers of the core and the worker of a member that has only the updates on its disk."""
        log = SimulatedLog()
        for record in self._rounds.records:
            log.add(record)
        log.flush()
        return self._recover(log, slot)

    def restart(self, worker, slot):
        """Returns the numbers of a new core in this round and of a new worker, which have only this worker's log."""
        if (worker, slot) not in self._restarts:
            self._restarts[worker, slot] = self._recover(self.workers.copy(worker).log, slot)
        return self._restarts[worker, slot]

    def _recover(self, log, slot):
        network, plan, keys = self._rounds.network, self._rounds.plan, self._rounds.members[self._me]
        kept, committee = recover(log), Committee(network.n, network.f)
        party = Context(self._me, committee, keys.network, dtype=0, length=0, signer=None, verify=None)
        holdings, connected = Holdings(kept), set()
        core = Core(Unmasking(party, plan, kept, holdings, connected), holdings)
        connected.update(committee.receivers(self._me))
        core.unmasking.enter(slot)
        worker = MaskedWork(_Replica(plan), log, MaskedUpdates(keys), kept)
        return self.cores.number(core), self.workers.number(worker)


# Calls of the core.


class Core(NamedTuple):
    unmasking: Unmasking
    holdings: Holdings


def step(core, choice, method, *arguments):
    """Gives `Unmasking` one input, if `method` names one. Then lets it proceed, if the member has the decision.

    Returns the effects, and the fetched pieces if the sum is complete.
    """
    unmasking = core.unmasking
    effects = tuple(getattr(unmasking, method)(*arguments) or ()) if method else ()
    if choice is None:
        return effects, None
    effects += tuple(unmasking.proceed(choice))
    return effects, unmasking.pieces if unmasking.is_complete else None


class Offers(NamedTuple):
    """What a member gives to peers that ask, and what it asks of them.

    Args:
        repeated: the effects for each peer and round, on a new link.
        served: the peer, the round and the digest of each request for bytes that it grants.
        wanted: the digest and the sources of each piece that it fetches.
        slots: the rounds of which it keeps anything.
    """

    repeated: tuple
    served: tuple
    wanted: tuple
    slots: frozenset


def offers(core, peers, slots, digests):
    """Lets each peer enter each round on a new link, and request each digest in it."""
    unmasking, holdings = core
    repeated = tuple((peer, slot, tuple(unmasking.retransmit(peer, slot))) for peer in peers for slot in slots)
    served = tuple(
        (peer, slot, digest)
        for slot in slots
        for digest in digests
        for peer in peers
        if holdings.find(slot, digest) or unmasking.find(peer, slot, digest)
    )
    wanted = tuple((digest, tuple(sources)) for digest, sources in unmasking.wanted().items())
    return Offers(repeated, served, wanted, frozenset(unmasking.slots))


def forget_in_core(core, step):
    core.holdings.forget(step)
    core.unmasking.forget(step)


# Calls of the worker. The node flushes its log before it performs any effect, and so do they.


class _Replica:
    """Has no model: the search ends where `MaskedWork` hands the opened sum over."""

    def __init__(self, plan):
        self.plan, self.position, self.saved = plan, plan.first, plan.first

    def is_valid(self, slot, update):
        return False

    def apply(self, slot, updates, trains_next):
        pass

    def state(self):
        return []


def compute(worker, job, forgets=None):
    """Returns the job's event, and the bytes that it wrote. Before its report, the node `forgets` earlier steps."""
    outcome = worker.compute(job)
    if forgets is not None:
        forget_in_worker(worker, forgets)
    event = worker.computed(outcome)
    return event, _flush(worker.log)


def receive_piece(worker, slot, digest, data):
    event = worker.arrived(Incoming(slot, digest, is_state=False), np.frombuffer(data, np.uint8))
    return event, _flush(worker.log)


def _flush(log):
    written = [record.data.tobytes() for record in log._unwritten]
    assert len(written) <= 1, "the search restarts only between steps, so a step must not write two records"
    log.flush()
    return b"".join(written)


def send_bytes(worker, peer, slot, digest):
    """Returns the bytes that the peer gets, if the log still has them."""
    try:
        return worker.sending(SendUpdate(peer, slot, digest, 0)).vector.tobytes()
    except Forgotten:
        return None


def open_sum(worker, slot, choice, pieces):
    """Returns the origins and the entries of the opened sum, which are empty if the round has none."""
    worker.job(ApplyChoice(slot, choice, save=False, pieces=pieces))()
    opened, worker.masked.opened = worker.masked.opened, None
    return ((), ()) if opened is None else (opened.members, (*opened.total.histogram, *opened.total.integers.tolist()))


def forget_in_worker(worker, step):
    worker.forget(step)
    worker.log.forget(step)
