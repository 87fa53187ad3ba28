"""What a home's earlier runs mean for its next one.

Two sites compare their common runs, since a home from a backup cannot know by itself what it has spent since.
"""

from collections.abc import Mapping

from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import Home
from p2pnode.findings import Finding
from p2pnode.node.membership.founding.messages import PAST_MAX
from p2pnode.storage.homes.runs import Runs
from p2pnode.storage.signer import signed_steps
from p2pnode.system.files import exists
from p2pnode.system.network_name import network_name

_SEEDS = 2**63


def unused_seed(home: Home, seed: int) -> int:
    """The first seed from this one on with which the home has sent no update. It stays until a run uses it."""
    used = signed_steps(home.journal)[1].keys()
    seeds = {one.seed for run in Runs(home).all if (one := run.genesis) and used & {one.network, one.first_network}}
    while seed in seeds:
        seed = (seed + 1) % _SEEDS
    return seed


def common_past(home: Home, peer: str, draft: Genesis) -> dict[str, int]:
    """This home's steps in its latest networks with the member of this key, as far as a budget depends on them."""
    if not exists(home.key):
        return {}
    used = signed_steps(home.journal)[1]
    past = [
        (one.network.hex(), min(used[one.network], one.training.steps))
        for run in Runs(home).all
        if (one := run.genesis) is not None
        and one.network in used
        and (one.training.privacy is not None or draft.training.privacy is not None)
        and any(member.public_key == peer for member in one.members)
    ]
    return dict(past[-PAST_MAX:])


def forgotten(home: Home, name: str, peer: str, past: Mapping[str, int]) -> list[Finding]:
    """A note if the peer's `common_past` has steps that this home lacks. The site may just have been absent."""
    used = signed_steps(home.journal)[1] if past and exists(home.key) else {}
    lacking = [network for network, steps in past.items() if used.get(bytes.fromhex(network), 0) < steps]
    if not lacking:
        return []
    network = network_name(lacking[-1])
    text = f"{peer} has taken steps in network {network} that the privacy budget of {name} does not count"
    remedy = "if this site was absent then, none. If its home is from a backup, bring only data that no run has seen"
    return [Finding("privacy.forgotten", "note", text, remedy)]
