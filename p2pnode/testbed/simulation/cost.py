"""Formulas for the messages and bytes of a fault-free run."""

from dataclasses import dataclass

from p2pnode.arrays.vectors import wire_bytes
from p2pnode.config.recipe import Recipe
from p2pnode.masking.scheme import NoisyScheme, Scheme
from p2pnode.network.codec import Available, Done, Entered, Have, Pull, WireMessage, encode
from p2pnode.node.rounds.masked.member import scheme_of
from p2pnode.node.steps.delivery import may_offer
from p2pnode.protocols.broadcasts.shown import SHOWN_TO
from p2pnode.protocols.effects import (
    Certificate,
    Echo,
    HeaderEcho,
    Hello,
    Message,
    Proposal,
    Ready,
    UncertifiedHeader,
    WitnessReport,
)
from p2pnode.protocols.header import DIGEST_BYTES, NETWORK_BYTES, SIGNATURE_BYTES, Header, PeerId, SignedHeader, Slot
from p2pnode.protocols.rounds.messages import (
    PREFIX_BYTES,
    Body,
    Broadcasting,
    Choice,
    CoinShares,
    Fetch,
    Listing,
    Pieces,
    RoundMessage,
    UnionOffer,
    Vouch,
)
from p2pnode.protocols.steps.plan import Exchange
from p2pnode.protocols.votes import Commit, Prepare, Prepared
from p2pnode.testbed.simulation.scenario import Scenario
from p2pnode.updates.differences import DifferenceFormat
from p2pnode.updates.payload import UpdateFormat


@dataclass(frozen=True, slots=True)
class Cost:
    """The traffic of all nodes together. `messages` does not count vectors, `bytes` does."""

    messages: int
    bytes: int


def fault_free_cost(scenario: Scenario, length: int) -> Cost:
    """The cost of a run without Byzantine nodes or losses, with equal links and vectors of `length` elements.

    If delays differ much, a slow node may skip an echo or request a vector again. The real cost then differs by a few
    messages. The formula counts single signatures, which are shorter than batch signatures.
    """
    n = scenario.nodes
    link_setup: tuple[WireMessage, ...] = (Have(), Hello(0), Done())
    messages, size = n * (n - 1) * len(link_setup), n * (n - 1) * sum(len(encode(message)) for message in link_setup)
    for step in range(scenario.steps):
        cost = of_step(scenario, length, step)
        messages, size = messages + cost.messages, size + cost.bytes
    return Cost(messages, size)


def of_step(scenario: Scenario, length: int, step: int) -> Cost:
    """The part of `fault_free_cost` for one step, counted from 0. `scenario.steps` has no effect."""
    if (consensus := scenario.recipe.consensus) is not None:
        scheme = scheme_of(scenario.recipe, scenario.committee, length)
        cost = _of_round(scenario, (scheme or UpdateFormat(consensus.codec, length)).nbytes, Slot(step))
        return cost if scheme is None else _with_opening(cost, scheme, Slot(step))
    receivers = scenario.exchanging.n - 1
    messages, size = 0, 0
    origins = 1 if scenario.alone else scenario.nodes
    for exchange in scenario.recipe.exchanges:
        slots = exchange.sub_rounds(step)
        for message, count in _message_counts(scenario, exchange, Slot(step)):
            messages += slots * origins * count
            size += slots * origins * count * len(encode(message))
    vector_bytes, notices = transfers_of_step(scenario.recipe, length, step)
    messages += origins * receivers * len(notices)
    size += origins * receivers * (vector_bytes + sum(len(encode(one)) for one in notices))
    if step and scenario.recipe.step_plan(scenario.steps).announces_steps:
        messages += origins * receivers
        size += origins * receivers * len(encode(Entered(step)))
    return Cost(messages, size)


def transfers_of_step(recipe: Recipe, length: int, step: int) -> tuple[int, list[WireMessage]]:
    """Returns the bytes of vectors that a node of an asynchronous recipe sends one peer, and the notices about them.

    Nodes that wait for all members compute the same aggregates, which they only offer.
    """
    whole, slot, digest = wire_bytes(length, recipe.dtype), Slot(step), bytes(DIGEST_BYTES)
    sent = slots = recipe.slots(step)
    if (recipe.patience_s or recipe.patience_max_s) and may_offer(whole, chained=recipe.codec is not None):
        sent = len(recipe.exchanges)
    notices: list[WireMessage] = [Available(slot, digest)] * (slots - sent)
    if recipe.codec is None:
        return sent * whole, notices
    nbytes = min(whole, DifferenceFormat(recipe.codec, length).nbytes) if step else whole
    return sent * nbytes, notices + [Available(slot, digest, nbytes=nbytes), Pull(slot, digest)] * sent


def _of_round(scenario: Scenario, update_bytes: int, slot: Slot) -> Cost:
    """Each member sends every other one its update and eight messages, and the leader its offer.

    Only a peer that lags gets the decision.
    """
    n, members = scenario.nodes, scenario.committee.members
    digest, signature = bytes(DIGEST_BYTES), bytes(SIGNATURE_BYTES)
    choice = Choice(digest, tuple((member, digest) for member in members))
    quorum = tuple((member, signature) for member in members[: scenario.committee.echo_quorum])
    broadcast = _message_counts(scenario, scenario.recipe.exchanges[0], slot)
    each: list[Body] = [message for message, _ in broadcast if isinstance(message, Broadcasting)]
    each += [Vouch(digest, 0), Fetch(digest), Listing(members, signature), Prepare(0, digest, signature)]
    each += [Commit(Prepared(0, choice, quorum), signature)]
    offer = UnionOffer(0, choice, tuple((member, members, signature) for member in members[scenario.f :]))
    size = PREFIX_BYTES + update_bytes + sum(len(encode(RoundMessage(slot, body))) for body in each)
    return Cost((n - 1) * (n * len(each) + 1), (n - 1) * (n * size + len(encode(RoundMessage(slot, offer)))))


def _with_opening(cost: Cost, scheme: Scheme, slot: Slot) -> Cost:
    """Each member names its pieces to all others, and fetches those that it lacks. A coin's shares come first."""
    n, digest, fetched = scheme.n, bytes(DIGEST_BYTES), len(scheme.lacked_by(0))
    held = (digest,) * len(scheme.held_by(0))
    to_all: list[Body] = [CoinShares(held), Pieces(held)] if isinstance(scheme, NoisyScheme) else [Pieces(held)]
    fetch, *named = (len(encode(RoundMessage(slot, body))) for body in (Fetch(digest), *to_all))
    size = (n - 1) * sum(named) + fetched * (fetch + scheme.piece_bytes)
    return Cost(cost.messages + n * ((n - 1) * len(named) + fetched), cost.bytes + n * size)


def _message_counts(scenario: Scenario, exchange: Exchange, slot: Slot) -> list[tuple[Message, int]]:
    """Each kind of message in one node's broadcast, and how many of them all nodes send."""
    committee, me = scenario.exchanging, PeerId(0)
    n = committee.n
    digest, signature = bytes(DIGEST_BYTES), bytes(SIGNATURE_BYTES)
    signed = SignedHeader(Header(bytes(NETWORK_BYTES), me, slot, scenario.recipe.dtype, 1, digest), signature)
    counts: list[tuple[Message, int]] = [(Proposal(signed), n - 1)]
    if exchange.broadcast == "shown":
        counts.append((UncertifiedHeader(signed), (n - 1) * min(SHOWN_TO, n - 2)))
    if exchange.broadcast == "signed-echo":
        echoes = tuple((member, signature) for member in committee.members[1 : committee.echo_quorum])
        counts += [(Echo(slot, me, signature), n - 1), (Certificate(signed, echoes), n - 1)]
    if exchange.broadcast in ("direct-echo", "reliable"):
        counts.append((HeaderEcho(signed), n * (n - 1)))
    if exchange.broadcast == "reliable":
        counts.append((Ready(slot, me, digest), n * (n - 1)))
        if not scenario.alone:
            counts.append((WitnessReport(slot, committee.members[: exchange.quorum(committee)]), n - 1))
    return counts
