"""Drives the protocol of member 0 in the smallest `trimmed` network that tolerates f Byzantine members."""

from p2pnode.config.recipe import build_recipe
from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import Slot
from p2pnode.protocols.steps.effects import Received, VectorReceived
from p2pnode.protocols.steps.sequence import StepProtocol
from tests.ideal import certificate, digest, party, signed


def protocol_for(f, steps=800, step=0, age=None, retained=3, **options):
    plan = build_recipe("trimmed", Committee(4 * f + 1, f), **options).step_plan(steps)
    return StepProtocol(party(0, 4 * f + 1, f), plan, retained, step, age=age)


def deliver(protocol, *origins):
    """Delivers a certified vector of each origin for the protocol's present step, and returns the effects."""
    effects, slot = [], Slot(protocol.position.step)
    for origin in origins:
        header = signed(origin, digest(origin, slot), slot)
        effects += protocol.handle(Received(origin, certificate(header, protocol.progress.peers(slot.step))))
        effects += protocol.handle(VectorReceived(header.header.digest))
    return effects


def only(kind, effects):
    return [effect for effect in effects if isinstance(effect, kind)]
