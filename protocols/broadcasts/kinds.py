"""Names the broadcasts among which a network chooses."""

from p2pnode.protocols.broadcasts.best_effort import BestEffortBroadcast
from p2pnode.protocols.broadcasts.broadcast import Broadcast
from p2pnode.protocols.broadcasts.direct_echo import DirectEchoBroadcast
from p2pnode.protocols.broadcasts.reliable import ReliableBroadcast
from p2pnode.protocols.broadcasts.shown import ShownBroadcast
from p2pnode.protocols.broadcasts.signed_echo import SignedEchoBroadcast

BROADCASTS: dict[str, type[Broadcast]] = {
    "plain": BestEffortBroadcast,
    "shown": ShownBroadcast,
    "signed-echo": SignedEchoBroadcast,
    "direct-echo": DirectEchoBroadcast,
    "reliable": ReliableBroadcast,
}
