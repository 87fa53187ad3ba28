"""How the members of the next experiment differ from the present ones, and what the other sites check of that."""

import re
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from typing import Annotated, Any

from pydantic import Field

from p2pnode.config.genesis import Genesis, Member, Name
from p2pnode.config.identity.keys import NodeKey
from p2pnode.config.relay_url import RELAYS_MAX, RelayText, RelayUrl
from p2pnode.config.settings import Settings, check
from p2pnode.errors import ConfigError
from p2pnode.findings import Finding, Refusal
from p2pnode.node.membership.founding.invitation import NAME
from p2pnode.node.membership.founding.terms import Terms
from p2pnode.node.membership.network_creation import genesis_of


class Regrouping(Settings):
    """What a proposer wants to change of the members.

    Args:
        add: sites that get an invitation. A present member among them gets a new key.
        remove: members that are left out.
        relays: replace those of every member.
    """

    add: Annotated[tuple[Name, ...], Field(strict=False)] = ()
    remove: Annotated[tuple[Name, ...], Field(strict=False)] = ()
    relays: Annotated[tuple[RelayText, ...], Field(max_length=RELAYS_MAX, strict=False)] = ()

    @property
    def lost(self) -> set[str]:
        """A present member among these does not stay with its key."""
        return {*self.add, *self.remove}

    def renewed(self, present: Sequence[Member]) -> tuple[str, ...]:
        return tuple(member.name for member in present if member.name in self.add)

    def members(self, present: Sequence[Member], me: str, spare: Sequence[str]) -> list[Member]:
        """The cards of the draft. Members keep their order, and new ones come last.

        Args:
            me: the proposer.
            spare: the relays of the invited sites, unless all get new ones.

        Raises:
            ConfigError: if the network cannot go on like this.
        """
        names, lost = [member.name for member in present], self.lost
        for name in self.remove:
            if name not in names:
                raise ConfigError(
                    f"--remove {name}: no such member",
                    remedy=f"choose one of {', '.join(names)}",
                    code="member.unknown",
                )
            if name in self.add:
                raise ConfigError(
                    f"--remove {name}: --add names it, too",
                    remedy="--add alone gives it a new key",
                    code="option.removed-and-added",
                )
        if me in lost:
            option = "--remove" if me in self.remove else "--add"
            raise ConfigError(
                f"{option} {me}: this is your own site",
                remedy="let another member propose that",
                code="proposal.removes-own-site",
            )
        staying = [member for member in present if member.name not in lost]
        _require_half(present, staying, "keep more of them; or found another network by `p2pnode invite`")
        if not self.relays:
            _require_relays(staying, [member for member in present if member.name in lost])
        cards = {member.name: _at(member, self.relays) for member in present if member.name not in self.remove}
        return list((cards | {name: placeholder(name, self.relays or spare) for name in self.add}).values())


def require_names(option: str, names: Collection[str]) -> None:
    for name in names:
        if not re.fullmatch(NAME, name):
            raise ConfigError(
                f"{option} {name}: not a name",
                remedy="use lower-case letters, digits and hyphens, at most 63",
                code="member.invalid-name",
            )


def placeholder(name: str, relays: Sequence[str]) -> Member:
    """An invited site's entry in the draft. It names the relays that the site may use."""
    key = NodeKey.generate()
    return Member(
        name=name,
        public_key=key.public_key.hex(),
        certificate=key.certificate(name),
        address=None if relays else f"{key.public_key.hex()[:16]}.invalid:1",
        relays=tuple(relays),
    )


def draft_of(values: Mapping[str, Any], members: Sequence[Member], present: Sequence[Member]) -> Genesis:
    """As `genesis_of`. If the members have become too few, the error names the options of `next propose` that help."""
    cards = [member.model_dump() for member in members]
    try:
        return genesis_of(values, cards)
    except ConfigError as error:
        if len(members) >= len(present) or not _is_possible(values, [member.model_dump() for member in present]):
            raise
        remedies = ["invite other sites by --add NAME"]
        lower = (f for f in reversed(range(values["f"])) if _is_possible({**values, "f": f}, cards))
        if (f := next(lower, None)) is not None:
            remedies.append(f"add --f {f}")
        recipe = values.get("recipe", {})
        unmasked = {**values, "recipe": {**recipe, "secure_aggregation": False, "collusion": None}}
        if recipe.get("secure_aggregation") and _is_possible(unmasked, cards):
            remedies.append("leave --secure-aggregation out")
        code, remedy = "conflict.remove.members", ", or ".join(remedies)
        causes = error.findings if isinstance(error, Refusal) else [Finding.of(code, "bad", error)]
        found = (Finding(code, "bad", f"--remove: too few members remain: {one.text}", remedy) for one in causes)
        raise Refusal(*found) from error


def with_known_cards(present: Sequence[Member], terms: Terms, genesis: Genesis, needed: Collection[str]) -> Genesis:
    """A proposed genesis with the addresses that this site knows, and the relays that the terms name.

    Args:
        genesis: the draft, or the final one.
        needed: this site and the proposer.

    Raises:
        ConfigError: if it changes a key that the terms do not name, drops a needed member or most members, or
            is invalid with these cards.
    """
    if terms.running is not None:
        raise ConfigError(
            "the proposal is not of a new network",
            remedy="ask for one that p2pnode made",
            code="proposal.not-a-new-network",
        )
    known = {member.name: member for member in present if member.name not in terms.renewed}
    staying = [member for member in genesis.members if member.name in known]
    if missing := set(needed) - {member.name for member in staying}:
        raise ConfigError(
            f"the proposal goes on without the key of {min(missing)}",
            remedy="ask the proposer why",
            code="proposal.drops-needed-member",
        )
    if forged := [member.name for member in staying if member.certificate != known[member.name].certificate]:
        raise ConfigError(
            f"the proposal has another key for {', '.join(forged)} than this home's network, and does not say so",
            remedy="compare `p2pnode genesis show` with the proposer",
            code="proposal.undeclared-key-change",
        )
    _require_half(present, staying, "ask the others whether they have left; then ask for an invitation")
    members = tuple(_at(known[one.name], terms.relays) if one.name in known else one for one in genesis.members)
    if genesis.vectors == "plain" and any(member.relays for member in members):
        raise ConfigError(
            "the proposal has plain vectors, which take no relay",
            remedy="ask for one with --vectors tls",
            code="relay.plain-vectors",
        )
    genesis = genesis.model_copy(update={"members": members})
    check(Genesis, genesis.model_dump(), "the proposal, with the addresses that this home knows")
    return genesis


def _at(member: Member, relays: Sequence[str]) -> Member:
    return member.model_copy(update={"relays": tuple(relays)}) if relays else member


def _require_half(present: Sequence[Member], staying: Sequence[Member], remedy: str) -> None:
    """A proposer cannot lead a minority away, while the others go on."""
    if 2 * len(staying) < len(present):
        raise ConfigError(
            f"only {len(staying)} of the {len(present)} members would stay with their keys, and the next experiment "
            "needs half of them",
            remedy=remedy,
            code="proposal.too-few-stay",
        )


def _require_relays(staying: Sequence[Member], lost: Sequence[Member]) -> None:
    """A member's relay ends with its key."""
    hosts = {member.address: member.name for member in lost}
    for member in staying:
        places = [RelayUrl.parse(url).address for url in member.relays]
        if places and set(places) <= hosts.keys():
            raise ConfigError(
                f"the node of {hosts[places[0]]} is the relay of {member.name}",
                remedy="start `p2pnode relay`, and add --relay URL",
                code="proposal.removes-relay",
            )


def _is_possible(values: Mapping[str, object], cards: Sequence[Mapping[str, object]]) -> bool:
    with suppress(ConfigError):
        genesis_of(values, cards)
        return True
    return False
