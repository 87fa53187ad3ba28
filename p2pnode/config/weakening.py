"""In which ways a network protects a site less than the one before it."""

from collections.abc import Iterator

from p2pnode.config.class_shares import AGREED
from p2pnode.config.data_schema import name_key
from p2pnode.config.genesis import Genesis
from p2pnode.config.node_config import NodeConfig
from p2pnode.findings import Finding


def weakened(before: Genesis, after: Genesis, config: NodeConfig) -> list[Finding]:
    """A note for each way."""
    found = (*_of_members(before, after, config.name), *_of_updates(before, after), *_of_data(before, after, config))
    return [Finding(f"weaker.{code}", "note", text) for code, text in found]


def _of_members(before: Genesis, after: Genesis, me: str) -> Iterator[tuple[str, str]]:
    old, new = ({member.name: member.public_key for member in one.members} for one in (before, after))
    if gone := [name for name in old if name not in new]:
        yield "members-gone", f"this replaces the home's network by one without {', '.join(gone)}"
    if added := [name for name in new if name not in old]:
        yield "members-added", f"what leaves this site now also reaches {', '.join(added)}"
    # An offer by invitation has placeholders for the invited sites, and whoever holds an invitation takes that place.
    if others := [name for name, key in new.items() if name != me and old.get(name, key) != key]:
        yield "keys", f"other keys than before may take the place of {', '.join(others)}"
    if after.f < before.f:
        yield "f", f"the network tolerates {after.f} Byzantine members, and no longer {before.f}"


def _of_updates(before: Genesis, after: Genesis) -> Iterator[tuple[str, str]]:
    if before.recipe.secure_aggregation and not after.recipe.secure_aggregation:
        yield "masks", "updates are no longer masked, so every member can read them"
    elif before.recipe.secure_aggregation and (t := after.outline.collusion) < (earlier := before.outline.collusion):
        yield "collusion", f"{t + 1} members together can read an update, where it took {earlier + 1}"
    old, new = before.training, after.training
    if old.privacy is not None and new.privacy is None:
        yield "noise", "updates no longer have noise"
    for code, symbol, then, now in (("epsilon", "ε", old.privacy, new.privacy), ("delta", "δ", old.delta, new.delta)):
        if then is not None and now is not None and now > then:
            yield code, f"{symbol} rises from {then:g} to {now:g}"
    if before.vectors == "tls" and after.vectors == "plain":
        yield "encryption", "updates are no longer encrypted between the members"


def _of_data(before: Genesis, after: Genesis, config: NodeConfig) -> Iterator[tuple[str, str]]:
    if config.share_scores and after.score_every and not before.score_every:
        yield "scores", "this site now shares its scores of the common model"
    if after.training.opens and not before.training.opens:
        yield "statistics", "this site now shares the mean and deviation of its columns"
    if after.training.class_shares == AGREED != before.training.class_shares:
        yield "labels", "this site now shares its number of samples of each class"
    old, new = before.training.data, after.training.data
    known = set(map(name_key, () if old is None else old.columns_read))
    if new is not None and (more := [repr(name) for name in new.columns_read if name_key(name) not in known]):
        yield "columns", f"the node now also reads {', '.join(more)}"
    if new is not None and new.header and old is not None and new.header != old.header:
        yield "header", f"a table without a header row now gets the columns {', '.join(new.header)}"
