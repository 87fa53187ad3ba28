"""Changes of a running network: who joins and leaves, f, and the schedule.

The members decide a change and the step at which it takes effect. There one network ends and the next begins, with a
genesis that follows from both. Its members keep their models and count on the steps. It has its own hash, so a home
keeps the signatures, proofs and privacy budgets of the two apart, as for any two networks.

Members may know different addresses of a peer. So a change is valid or not whatever the addresses in the old genesis.
"""

import json
from collections import Counter
from collections.abc import Collection
from itertools import chain, pairwise
from pathlib import Path
from typing import Any, ClassVar, Self

from pydantic import Field, SerializerFunctionWrapHandler, model_serializer, model_validator

from p2pnode.config import newton
from p2pnode.config.genesis import Digest, Genesis, Member, Name, PreviousEpoch
from p2pnode.config.relay_url import HIDDEN, RELAYS_MAX, RelayUrl
from p2pnode.config.settings import Settings, check
from p2pnode.config.settings.table import SCHEDULE
from p2pnode.errors import ConfigError
from p2pnode.legacy.formats import CHANGE
from p2pnode.protocols.change import Change, document_digest
from p2pnode.protocols.committee import RECONFIGURATION, f_after_expulsion, honest_majority_quorum, staying_min
from p2pnode.protocols.rounds.handover import Succession
from p2pnode.system.network_name import network_name

CHANGE_BYTES_MAX = 8192
"""Largest change, some 14 new members. Bounds the memory that a peer's proposal takes."""


def _damaged(source: str | Path, cause: str) -> ConfigError:
    return ConfigError(f"{source}: {cause}", remedy="get it again from where it came", code="change.damaged")


class CanonicalSettings(Settings):
    """Settings with one encoding, so that a hash of it stands for them."""

    bytes_max: ClassVar[int]

    @property
    def encoded(self) -> bytes:
        """JSON, without what has its default."""
        values = self.model_dump(mode="json", exclude_defaults=True)
        return json.dumps(values, sort_keys=True, separators=(",", ":"), ensure_ascii=True).encode()

    @model_validator(mode="after")
    def _is_small(self) -> Self:
        if len(self.encoded) > self.bytes_max:
            raise ValueError(f"it takes {len(self.encoded)} bytes, and {self.bytes_max} are allowed")
        return self

    @classmethod
    def decode(cls, data: bytes, source: str | Path) -> Self:
        """The document that has this encoding.

        Raises:
            ConfigError: naming the source, if none has.
        """
        if len(data) > cls.bytes_max:
            raise _damaged(source, f"{len(data)} bytes, and {cls.bytes_max} are allowed")
        try:
            values = json.loads(data)
        except (ValueError, RecursionError) as error:
            raise _damaged(source, f"not JSON ({error})") from error
        if not isinstance(values, dict):
            raise _damaged(source, "not a JSON object")
        CHANGE.refuse_newer(values.get("version"), source)
        document = check(cls, values, source)
        if document.encoded != data:
            raise _damaged(source, "another encoding than p2pnode's")
        return document


class ChangeDocument(CanonicalSettings):
    """What is to change. Anything left out stays as it is.

    Args:
        network: the hash of the network that changes. After another change, this one applies to nothing any more.
        add: cards of new members, by name in ascending order.
        remove: names of members that leave, in ascending order.
        replace: new cards of members that get another key, address or relays, by name in ascending order.
        proven: names of removed members that are proven to equivocate, in ascending order. Under shared noise, f falls
            only for these. A node approves the change only if it holds these proofs itself; see `unproven`.
        f: how many members may lie or be away.
        steps: learning steps of the whole run, those taken so far included. If more are taken when the change takes
            effect, the run ends there.
        local_batch, momentum, lr, lr_decay_every: as in the genesis.
    """

    bytes_max = CHANGE_BYTES_MAX

    network: Digest
    add: tuple[Member, ...] = Field((), strict=False)
    remove: tuple[Name, ...] = Field((), strict=False)
    replace: tuple[Member, ...] = Field((), strict=False)
    proven: tuple[Name, ...] = Field((), strict=False)
    f: int | None = None
    steps: int | None = None
    local_batch: int | None = None
    momentum: float | None = None
    lr: float | None = None
    lr_decay_every: int | None = None

    @model_validator(mode="before")
    @classmethod
    def _read_version(cls, values: Any) -> Any:  # noqa: ANN401  as given
        return CHANGE.content(values, "the change") if isinstance(values, dict) else values

    @model_serializer(mode="wrap")
    def _write_version(self, write: SerializerFunctionWrapHandler) -> dict[str, Any]:
        """Members sign the encoding, so a change without `proven` keeps the one that states no version."""
        values: dict[str, Any] = write(self)
        if values.get("proven"):
            return values | {"version": CHANGE.version}
        return {key: value for key, value in values.items() if key != "proven"}

    @model_validator(mode="after")
    def _names_ascend(self) -> Self:
        lists = [card.name for card in self.add], self.remove, [card.name for card in self.replace]
        if any(one >= other for names in (*lists, self.proven) for one, other in pairwise(names)):
            raise ValueError("the names in a list must ascend, each once")
        if staying := [name for name in self.proven if name not in self.remove]:
            raise ValueError(f"{staying[0]} is proven to equivocate, and is not removed")
        name, count = Counter(chain(*lists)).most_common(1)[0] if any(lists) else ("", 0)
        if count > 1:
            raise ValueError(f"{name} is in two lists; to give a member another key, replace it")
        return self

    @property
    def digest(self) -> bytes:
        """The 32-byte hash that members sign. Its first hexadecimal digits name the change."""
        return document_digest(self.encoded)


CHANGEABLE = tuple(name for name in SCHEDULE if name in ChangeDocument.model_fields)
"""The settings of training that a change can carry."""


def next_genesis(genesis: Genesis, change: ChangeDocument, step: int, *, decided: bool = False) -> Genesis:
    """The genesis of the network that follows if a change takes effect after so many steps.

    It is a function of the three, so that all members compute the same. Members keep their order; new ones come last.
    A change that is possible after one step of this network is possible after any, since nobody knows when the members
    will decide it.

    Args:
        decided: whether a quorum has signed the change. Under shared noise, earlier releases let f fall for any removed
            member, and their certificates must still verify. `p2pnode.node.admission` refuses such a network.

    Raises:
        ConfigError: if the change is not possible. That depends on no address in the old genesis.
    """
    _require_changeable(genesis)
    if change.network != genesis.network.hex():
        raise ConfigError(
            f"the change is one of network {network_name(change.network)}, and this is {network_name(genesis.network)}",
            remedy="another change came first, so propose this one again",
            code="change.other-network",
        )
    if not genesis.first_step <= step <= genesis.training.steps:
        raise ConfigError(
            f"a change after {step} steps: this network takes the steps from {genesis.first_step} to "
            f"{genesis.training.steps}",
            remedy="let it take effect within them",
            code="change.step-out-of-range",
        )
    _require_like_main_run(genesis, change)
    _require_schedule(genesis, change)
    previous = PreviousEpoch(
        network=change.network,
        steps=genesis.first_step,
        first=genesis.first_network.hex(),
        # All members' scores decide an early stop, so the runs without a member must not take their steps from it.
        planned=genesis.planned_steps if genesis.leave_one_out and genesis.may_stop_early else None,
    )
    values = genesis.model_dump()
    values |= {
        "f": genesis.f if change.f is None else change.f,
        "recipe": genesis.recipe.with_stated_collusion(genesis.committee).model_dump(),
        "training": values["training"] | change.model_dump(include=set(CHANGEABLE), exclude_none=True),
        "previous": previous.model_dump(),
        "members": _members(genesis, change),
    }
    # An honest member has checked a decided change against the rule, which a verifier of certificates may not have.
    changed = check(Genesis, values, "the change") if decided else Genesis.checked(values, "the change")
    _require_noise(genesis, changed)
    _require_same_trust(genesis, changed, change.remove if decided else change.proven)
    _require_holders(changed, len(genesis.members) - len(change.remove) - _renewed(genesis, change))
    if not change.replace and changed.model_copy(update={"previous": genesis.previous}).network == genesis.network:
        raise ConfigError(
            "the change changes nothing", remedy="choose other values than those in force", code="change.empty"
        )
    training = changed.training.model_copy(update={"steps": _steps_after(changed, change, step)})
    return changed.model_copy(update={"training": training, "previous": previous.model_copy(update={"steps": step})})


def _steps_after(changed: Genesis, change: ChangeDocument, step: int) -> int:
    """Returns the steps of the run after a change.

    With other members or another f, Newton's method begins anew. It then gets the rounds for that, unless the change
    states the steps. Otherwise an equivocator could time its expulsion so that the run ends without estimates.
    """
    begins_anew = (
        changed.training.newton and change.steps is None and (change.add or change.remove or change.f is not None)
    )
    rounds = newton.rounds(masked=changed.recipe.secure_aggregation) if begins_anew else 0
    return max(step + rounds, changed.training.steps)


def _renewed(genesis: Genesis, change: ChangeDocument) -> int:
    """Members that do not count as staying. A card with relays and the same key does, so all can change relays at once.

    Earlier releases count every card that they can read, and all members must find the same changes possible.
    """
    keys = {member.name: member.public_key for member in genesis.members}
    return sum(not card.relays or card.public_key != keys[card.name] for card in change.replace)


def succession(genesis: Genesis, change: Change) -> Succession:
    """Which members stay after a decided change, and with which f."""
    document = ChangeDocument.decode(change.document, "a change of the network")
    return _succession(genesis, next_genesis(genesis, document, change.step, decided=True))


def handover_risk(genesis: Genesis, following: Genesis) -> str | None:
    """A warning if so few members stay that the trained model may not reach the next network."""
    staying, needed = len(_succession(genesis, following).staying), staying_min(genesis.f, following.f)
    danger = "a faulty one of them can stall the next network"
    if genesis.resolved_recipe.consensus is None:  # A new member fills up 2f+1 models with its own, untrained one.
        needed = min(len(following.members), honest_majority_quorum(following.f))
        danger = "the untrained models of the new members may replace the trained one"
    if staying >= needed:
        return None
    return (
        f"only {staying} members stay with their keys. With fewer than {needed}, {danger}. Remedy: admit new members "
        "first, and make the rest a second change"
    )


def _succession(genesis: Genesis, following: Genesis) -> Succession:
    keys = {member.public_key for member in following.members}
    staying = (peer for peer in genesis.committee.members if genesis.members[peer].public_key in keys)
    return Succession(frozenset(staying), following.f)


def applies(genesis: Genesis, document: bytes) -> bool:
    """Whether these bytes, perhaps of a Byzantine member, are a change that is possible in this network."""
    try:
        next_genesis(genesis, ChangeDocument.decode(document, "the change"), genesis.first_step)
    except ConfigError:
        return False
    return True


def extends(genesis: Genesis, change: ChangeDocument) -> bool:
    """Whether a change gives this network more steps."""
    return change.network == genesis.network.hex() and (change.steps or 0) > genesis.training.steps


def expulsion(genesis: Genesis, name: str) -> ChangeDocument:
    """The change by which the others remove a member that is proven to be Byzantine.

    One less of those that are left may be, so f falls by one, too. A theorem that covers n and f covers n−1 and f−1.
    """
    change = ChangeDocument(network=genesis.network.hex(), remove=(name,), f=max(0, f_after_expulsion(genesis.f, 1)))
    return with_proofs(genesis, change, [name])


def with_proofs(genesis: Genesis, change: ChangeDocument, equivocators: Collection[str]) -> ChangeDocument:
    """Returns the change, naming the proven equivocators that it removes if the change depends on their proofs.

    That holds for a lower f under shared noise, and for any removal from a masked fit by Newton's method.
    """
    lowers_f = genesis.recipe.shared_noise and change.f is not None and change.f < genesis.f
    if not lowers_f and not (genesis.recipe.secure_aggregation and genesis.training.newton):
        return change
    return change.model_copy(update={"proven": tuple(name for name in change.remove if name in equivocators)})


def unproven(change: ChangeDocument, equivocators: Collection[str]) -> list[str]:
    """Returns the members that a change calls proven, although they are not among these equivocators.

    A node approves no change that has any. A quorum of approvals includes an honest one, so the proofs exist. The
    document cannot hold them: an equivocator could give each member another proof, and no document would get a quorum.
    """
    return [name for name in change.proven if name not in equivocators]


def can_change(genesis: Genesis) -> bool:
    """Whether the members of this network can decide changes."""
    try:
        _require_changeable(genesis)
    except ConfigError:
        return False
    return True


def _next_run(genesis: Genesis) -> str:
    """How the members can train on from this network's model."""
    if genesis.certify or genesis.recipe.name == "consensus":
        return "let the run finish, and begin the next one by `p2pnode next propose --continue`"
    return "export the model, and begin the next run by `p2pnode next propose --start FILE`"


def _require_changeable(genesis: Genesis) -> None:
    """Check that the members of this network can decide changes."""
    if not RECONFIGURATION.covers(genesis.committee):
        raise ConfigError(
            f"f = {genesis.f}: {len(genesis.members)} members cannot agree on a change, which needs {RECONFIGURATION}",
            remedy=_next_run(genesis),
            code="change.too-few-members",
        )
    recipe, needed = genesis.outline, honest_majority_quorum(genesis.f)
    if any(exchange.quorum(genesis.committee) < needed for exchange in recipe.exchanges):
        raise ConfigError(
            f"{recipe.name}: a step may wait for {needed - 1} members only, so some could take it after the change",
            remedy=_next_run(genesis),
            code="change.recipe-unsupported",
        )
    if genesis.deal is not None:
        raise ConfigError(
            "circle: a hash of the genesis deals the neighbours. Whoever proposes a change could try many, and "
            "choose the neighbours of a victim",
            remedy=_next_run(genesis),
            code="change.circles-unsupported",
        )


def _require_like_main_run(genesis: Genesis, change: ChangeDocument) -> None:
    """Check that a run that leaves a member out keeps the members and settings of its main run. It may stop early."""
    if genesis.left_out is None:
        return
    is_only_steps = change == ChangeDocument(network=change.network, steps=change.steps)
    if not (genesis.may_stop_early and is_only_steps and not extends(genesis, change)):
        raise ConfigError(
            f"the change: this is the run without {genesis.left_out.member}, which must stay like its main run",
            remedy="let all runs finish, and change the main run then. For a new address, each site runs "
            "`p2pnode members address HOME NAME=HOST:PORT`",
            code="change.run-leaves-a-site-out",
        )


def _require_schedule(genesis: Genesis, change: ChangeDocument) -> None:
    """Check that a change of the batch, the momentum or the rate would have an effect."""
    for name in CHANGEABLE if genesis.training.newton else ():
        if name != "steps" and getattr(change, name) is not None:
            raise ConfigError(
                f"{name}: this network fits its model by Newton's method, which has no such setting",
                remedy=f"leave it out, or {_next_run(genesis)} with it",
                code="change.no-schedule",
            )


def _require_noise(genesis: Genesis, changed: Genesis) -> None:
    """Check that the noise of the steps so far suffices. Near the end of a private run, no budget is left for more."""
    for name in ("steps", "local_batch"):
        now, new = getattr(genesis.training, name), getattr(changed.training, name)
        if genesis.training.privacy is not None and new > now:
            raise ConfigError(
                f"{name} = {new}: the noise that hides the members' samples was chosen for {now}",
                remedy=f"choose {now} or less; or {_next_run(genesis)}, with a larger --privacy",
                code="change.exceeds-privacy-budget",
            )


def _require_same_trust(genesis: Genesis, changed: Genesis, liars: Collection[str]) -> None:
    """With shared noise, each site's ε rests on the keys and the f that it agreed to. So a quorum only removes members.

    If an honest member leaves and f falls, the tolerated liars are f+1. They can then give each honest member another
    coin, and cancel the noise between the sums. So f falls only for `liars` whose keys are gone, under any name.
    """
    if not genesis.recipe.shared_noise:
        return
    keys, kept = ({member.public_key for member in one.members} for one in (genesis, changed))
    liars_gone = sum(member.name in liars and member.public_key not in kept for member in genesis.members)
    if kept - keys:
        danger, option = "a new key could help to read gradients", "--add NAME"
    elif changed.f < f_after_expulsion(genesis.f, liars_gone):
        danger = f"with f = {changed.f}, the Byzantine members that they tolerate could read gradients without it"
        danger, option = f"{danger}. So f falls only for a proven equivocator", "--remove NAME --f F"
    else:
        return
    raise ConfigError(
        f"the change: the sites share their noise, and {danger}. Each site must agree to this change",
        remedy="let the run finish, and make the change in the next one, as by `p2pnode next propose HOME --continue "
        f"{option} --privacy EPSILON`. That run needs a larger ε, since the budget is for all runs",
        code="change.needs-consent",
    )


def _require_holders(changed: Genesis, staying: int) -> None:
    """Check that new members can get the common state: they take it only if f+1 members vouch for it."""
    needed = changed.committee.ready_amplification_quorum
    if changed.outline.consensus is not None and staying < needed:
        raise ConfigError(
            f"the change: {needed} members must vouch for the model to the new ones, and {staying} would stay as they "
            "are",
            remedy="admit the new members first, and make the rest a second change",
            code="change.too-few-stay",
        )


def _members(genesis: Genesis, change: ChangeDocument) -> list[dict[str, Any]]:
    present = {member.name: member for member in genesis.members}
    for name in (*change.remove, *(card.name for card in change.replace)):
        if name not in present:
            raise ConfigError(
                f"{name}: no such member", remedy=f"choose one of {', '.join(present)}", code="member.unknown"
            )
    for card in change.add:
        if card.name in present:
            raise ConfigError(
                f"{card.name}: is a member", remedy="replace it, or give the new one another name", code="member.exists"
            )
    cards = present | {card.name: _with_tokens(genesis, card) for card in (*change.replace, *change.add)}
    return [card.model_dump() for name, card in cards.items() if name not in change.remove]


def _with_tokens(genesis: Genesis, card: Member) -> Member:
    """The card of a change, with the tokens that it hides.

    A hidden relay that no member has any more has moved since the proposal. The genesis does not say to which of its
    relays, so the card gets them all.
    """
    known = _known_relays(genesis)
    relays = [known.get(relay.text, relay) for relay in map(RelayUrl.parse, card.relays)]
    if known and any(relay.token == HIDDEN for relay in relays):
        kept = (relay for relay in relays if relay.token != HIDDEN)
        relays = list(dict.fromkeys((*kept, *known.values())))[:RELAYS_MAX]
    return card.model_copy(update={"relays": tuple(relay.text for relay in relays)})


def _known_relays(genesis: Genesis) -> dict[str, RelayUrl]:
    """The relays of the members, by their URLs without tokens."""
    return {relay.hidden: relay for member in genesis.members for relay in map(RelayUrl.parse, member.relays)}


def without_known_tokens(genesis: Genesis, change: ChangeDocument) -> ChangeDocument:
    """The change without the tokens that the members have already; `next_genesis` puts them back.

    A model's certificate contains every decided change, and anyone may get it.
    """
    known = _known_relays(genesis)

    def shown(relay: RelayUrl) -> str:
        return relay.hidden if known.get(relay.hidden) == relay else relay.text

    lists = {name: tuple(card.with_relays(shown) for card in getattr(change, name)) for name in ("add", "replace")}
    return change.model_copy(update=lists)


def require_new_addresses(genesis: Genesis, change: ChangeDocument) -> None:
    """Check the cards of a change before it is proposed. Peers may know other addresses, so they cannot.

    Raises:
        ConfigError: if a card is the member's present one, or has another member's address.
    """
    for card in change.replace:
        if card in genesis.members:
            raise ConfigError(
                f"{card.name}: it has this card",
                remedy="give it a new key, or edit the card's address",
                code="card.unchanged",
            )
    renewed = {card.name for card in (*change.add, *change.replace)} | set(change.remove)
    taken = {member.address: member.name for member in genesis.members if member.name not in renewed}
    for card in (*change.add, *change.replace):
        if card.address is not None and (holder := taken.setdefault(card.address, card.name)) != card.name:
            raise ConfigError(
                f"{card.name}: {holder} has its address {card.address}",
                remedy="edit it in the card",
                code="card.address-taken",
            )


def describe(genesis: Genesis, change: ChangeDocument) -> list[str]:
    """What a change would do to this network, in plain words."""
    present = {member.name: member for member in genesis.members}
    told = [f"{card.name} joins at {_with_tokens(genesis, card).where}" for card in change.add]
    told += [f"{name} leaves" + ", as it is proven to equivocate" * (name in change.proven) for name in change.remove]
    for card in change.replace:
        new_key = card.public_key != present[card.name].public_key
        told.append(f"{card.name} " + "gets a new key, " * new_key + f"is at {_with_tokens(genesis, card).where}")
    now = {"f": genesis.f, **{name: getattr(genesis.training, name) for name in CHANGEABLE}}
    chosen = {name: getattr(change, name) for name in now}
    return told + [f"{name} = {new} (now {now[name]})" for name, new in chosen.items() if new not in (None, now[name])]
