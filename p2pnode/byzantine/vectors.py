"""The former name of `p2pnode.testbed.attacks.vector_attacks`."""

from p2pnode.testbed.attacks.vector_attacks import *  # noqa: F403
from p2pnode.testbed.attacks.vector_attacks import AttackContext

Situation = AttackContext
