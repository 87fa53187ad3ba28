"""Lies about the scores of the common model. Undefended, one such member chooses the round that is certified."""

from collections.abc import Collection
from dataclasses import replace

from p2pnode.node.rounds.replica import Payload, Replica
from p2pnode.node.rounds.scores.claims import WORST, Claim, Score, decode, encode
from p2pnode.node.rounds.sections.scores import ScoresSection
from p2pnode.protocols.header import Slot
from p2pnode.testbed.attacks.registry import ON_SCORES
from p2pnode.testbed.attacks.rounds.sections import section_of


def with_false_scores(replica: Replica, slot: Slot, payload: Payload, attacks: Collection[str]) -> Payload:
    """The node's payload of a round, with the lie of these attacks in its trailer."""
    if ON_SCORES.isdisjoint(attacks):
        return payload
    falsified = payload.copy()
    if len(trailer := section_of(replica, ScoresSection.name, slot, falsified)):
        trailer.data[:] = encode(false_claim(decode(trailer.tobytes()), slot.step, attacks))
    return falsified


def false_claim(honest: Claim | None, step: int, attacks: Collection[str]) -> Claim | None:
    """The extreme claim in one direction. Only `scores-opposite` needs an honest one, and so is silent between them."""
    if "scores-opposite" not in attacks:
        better = "scores-better" in attacks
    elif honest is None or honest.change is None:
        return honest
    else:
        better = honest.change >= 0
    loss, accuracy = (1 / (1000 + step), 1.0) if better else (1000.0 + step, 0.0)
    score = replace(Score(loss) if honest is None else honest.score, loss=loss, metrics={"accuracy": accuracy})
    return Claim(score, -WORST if better else WORST, much_worse=not better)
