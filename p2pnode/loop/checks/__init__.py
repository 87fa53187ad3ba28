"""Checks what a script may do to its own harm. A check warns or refuses, and changes nothing. `CHECKS` lists them
all.
"""

from p2pnode.loop.checks.constants import ChangedConstants
from p2pnode.loop.checks.first_round import FirstRound
from p2pnode.loop.checks.outsiders import Outsiders
from p2pnode.loop.checks.replaced import ReplacedModel
from p2pnode.loop.checks.zeros import LostZeros

CHECKS = (ChangedConstants, FirstRound, LostZeros, Outsiders, ReplacedModel)
