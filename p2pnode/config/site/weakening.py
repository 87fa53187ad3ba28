"""This module finds the ways in which a new network protects a site less than the site's previous network."""

from collections.abc import Iterator

from p2pnode.config.data_schema import name_key
from p2pnode.config.genesis import Genesis
from p2pnode.config.settings.declaration import Choices
from p2pnode.config.settings.table import weakenings
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.findings import Finding


def weakened(before: Genesis, after: Genesis, config: NodeConfig) -> list[Finding]:
    """Return a note for each way in which the network `after` protects this site less than the network `before`.

    The notes cover changed members and keys, weaker settings, and further data that the node would read or share.
    """
    members, data = (
        [Finding(f"weaker.{code}", "note", text) for code, text in found]
        for found in (_of_members(before, after, config.name), _of_data(before, after))
    )
    return [*members, *weakenings(_in_force(before, config), _in_force(after, config)), *data]


def _of_members(before: Genesis, after: Genesis, me: str) -> Iterator[tuple[str, str]]:
    """Yield a code and a text for each kind of change among the members: some left, joined, or have other keys.

    A new key of this site's own member, whose name is `me`, does not count.
    """
    old, new = ({member.name: member.public_key for member in one.members} for one in (before, after))
    if gone := [name for name in old if name not in new]:
        yield "members-gone", f"this replaces the home's network by one without {', '.join(gone)}"
    if added := [name for name in new if name not in old]:
        yield "members-added", f"what leaves this site now also reaches {', '.join(added)}"
    # An offer by invitation has placeholders for the invited sites, and whoever holds an invitation takes that place.
    if others := [name for name, key in new.items() if name != me and old.get(name, key) != key]:
        yield "keys", f"other keys than before may take the place of {', '.join(others)}"


def _in_force(genesis: Genesis, config: NodeConfig) -> Choices:
    """Return the settings of the genesis as they take effect at this site.

    `collusion` has its resolved value, and `score_every` is 0 if the site's `node.toml` keeps its scores private.
    """
    scores = genesis.score_every if config.share_scores else 0
    return genesis.choices | {"collusion": genesis.outline.collusion, "score_every": scores}


def _of_data(before: Genesis, after: Genesis) -> Iterator[tuple[str, str]]:
    """Yield a code and a text for each way in which the network `after` reads or reveals more of the site's table."""
    if after.training.opens and not before.training.opens:
        yield "statistics", "this site now shares the mean and deviation of its columns"
    old, new = before.training.data, after.training.data
    known = set(map(name_key, () if old is None else old.columns_read))
    if new is not None and (more := [repr(name) for name in new.columns_read if name_key(name) not in known]):
        yield "columns", f"the node now also reads {', '.join(more)}"
    if new is not None and new.header and old is not None and new.header != old.header:
        yield "header", f"a table without a header row now gets the columns {', '.join(new.header)}"
