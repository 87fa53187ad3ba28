"""The genesis: the members, f, the recipe and the learning task, the same for all nodes of a network.

Its hash identifies the network and is part of every signature, so that no signature is valid in another network. The
hash leaves out addresses and relays, so that a member can move.
"""

import json
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Any, Literal, Self

import blake3
from pydantic import (
    ConfigDict,
    Field,
    ModelWrapValidatorHandler,
    SerializerFunctionWrapHandler,
    ValidationInfo,
    field_validator,
    model_serializer,
    model_validator,
)

from p2pnode import user_files
from p2pnode.config import class_shares as shares
from p2pnode.config import genesis_versions as versions
from p2pnode.config.circles import CIRCLE_MIN
from p2pnode.config.consensus import (
    CODECS,
    PATIENCE_MAX_S,
    PATIENCE_S,
    REVISION,
    UNSTATED_RULE,
    require_weighable,
    resolve_patience,
)
from p2pnode.config.data_schema import DataSchema
from p2pnode.config.keys import certificate_der, certified_key
from p2pnode.config.recipe import (
    BROADCASTS,
    SLICES_MAX,
    WIRES,
    Recipe,
    Staleness,
    Wait,
    Wire,
    build_recipe,
    require_own_steps,
)
from p2pnode.config.recipe_templates import RECIPES, Placement
from p2pnode.config.relay_url import RELAYS_MAX, RelayText, RelayUrl
from p2pnode.config.scoring import require_scoring
from p2pnode.config.settings import Address, Settings, check, is_loopback
from p2pnode.errors import ConfigError
from p2pnode.formats import CARD
from p2pnode.protocols.committee import MEMBERS_MAX, Committee
from p2pnode.protocols.rounds.plan import ROUND_MEMBERS_MAX
from p2pnode.user_text import one_line

_DOMAIN = b"p2pnode/genesis/v1\0"

_WITH_PRIVACY = {"delta": 1e-5, "clip_samples": 1.0}
"""Defaults of a run with privacy."""

Digest = Annotated[
    str, Field(pattern=r"^[0-9a-f]{64}$", description="copy the 64 hexadecimal digits from another member's genesis")
]

Name = Annotated[
    str,
    Field(pattern=r"^[a-z0-9][a-z0-9-]{0,62}$", description="use lower-case letters, digits and hyphens, at most 63"),
]


_SHORT_TEXTS = ConfigDict(str_max_length=2000)
"""A peer may have written the genesis, and some checks of a text take more than linear time."""


class Member(Settings):
    """One member.

    Args:
        name: its name in logs and tables.
        public_key: its Ed25519 key, in hexadecimal.
        certificate: its self-signed certificate of that key, PEM. Links accept no other.
        address: where its peers connect to it. It is not part of the network's hash, so a member can move.
            A member without an open port has none.
        relays: the URLs of the relays at which it listens, each with its secret. They are not hashed either.
    """

    model_config = _SHORT_TEXTS

    name: Name
    public_key: Annotated[str, Field(pattern=r"^[0-9a-f]{64}$")] = Field(
        description="copy the 64 hexadecimal digits that `p2pnode keygen` printed"
    )
    certificate: str = Field(description="copy the PEM text that `p2pnode keygen` wrote to cert.pem")
    address: Address | None = Field(None, description="write it as host:port, or [IPv6]:port")
    relays: Annotated[tuple[RelayText, ...], Field(max_length=RELAYS_MAX, strict=False)] = Field(
        (), description=f"copy the whole URL that `p2pnode relay` prints, of at most {RELAYS_MAX} relays"
    )

    @model_validator(mode="after")
    def _can_be_reached(self) -> Self:
        if self.address is None and not self.relays:
            raise ValueError(f"{self.name} has neither an address nor relays")
        return self

    @model_serializer(mode="wrap")
    def _write_what_is_used(self, write: SerializerFunctionWrapHandler) -> dict[str, Any]:
        """Earlier releases refuse the key `relays`."""
        return {key: value for key, value in write(self).items() if value}

    @property
    def where(self) -> str:
        """Its address and relays, without their secrets."""
        return ", ".join(filter(None, (self.address, *(f"relay {RelayUrl.parse(url)}" for url in self.relays))))

    def with_relays(self, rewrite: Callable[[RelayUrl], str]) -> Self:
        """This card with each relay's URL rewritten."""
        return self.model_copy(update={"relays": tuple(rewrite(RelayUrl.parse(url)) for url in self.relays)})

    @property
    def card_text(self) -> str:
        """The content of its join card. Relays came with version 2."""
        version = {"version": CARD.version} if self.relays else {}
        return json.dumps(version | self.model_dump(), indent=2, ensure_ascii=False) + "\n"

    @field_validator("certificate")
    @classmethod
    def _certificate_is_of_the_key(cls, certificate: str, info: ValidationInfo) -> str:
        if "name" not in info.data:  # it has an error of its own
            return certificate
        key = certified_key(certificate, info.data["name"]).hex()
        if key != info.data.get("public_key", key):
            raise ValueError("the certificate carries another key than public_key")
        return certificate

    @classmethod
    def load(cls, path: Path) -> "Member":
        """Read a join card.

        Raises:
            ConfigError: if the file is missing, or a value is wrong.
        """
        return check(cls, CARD.content(read_json(path, "make it with `p2pnode keygen`"), path), path)


class RecipeSettings(Settings):
    """The recipe, and options that replace its defaults.

    Args:
        name: the recipe.
        broadcast: the broadcast protocol.
        rule: the aggregation rule: a name, an alias or a pipeline. Your own rule has the digest of its file, as
            `name@digest`.
        sub_rounds: of each averaging agreement; by default as many as the recipe's guarantee needs.
        gather: whether a node waits for a quorum of n−f vectors, or for all.
        redundancy: members that a node does not wait for, at least f; by default f.
        local_steps: gradient steps before a model is exchanged.
        placement: whether momentum is of a node's own gradients (worker), or of the agreed directions (update).
        wire: dtype of vectors on the wire.
        staleness: whether a step's gradient is taken during the last step's exchange of models (1), or after it (0).
        slices: parts of the model, of which a step exchanges one; by default a step exchanges the whole model.
        circle: nodes with which each node exchanges vectors, an even number; by default all others. Each pass over the
            slices has other ones.
        patience: seconds for which a node that has a quorum's vectors waits for the other members, at most.
        patience_max: lets the patience of consensus grow to twice the time that the quorum took, up to these seconds.
            A new genesis has 600, unless its patience is longer or below 5.
        codec: how consensus encodes an update.
        outer_lr: the rate of the step that consensus takes along the aggregate of the updates.
        outer_momentum: the Nesterov momentum of that step.
        overlap: whether sites of consensus take the next round's local steps while a round is exchanged.
        secure_aggregation: whether consensus masks updates, so that members see only their sum.
        collusion: t, the members that together still cannot read a masked update; by default f and at least 1, as far
            as the number of members allows. A new genesis states it.
        revision: of the computation in rounds; by default 1. A new genesis with rounds has 4.
    """

    model_config = _SHORT_TEXTS

    name: str = Field("trimmed", description=f"choose one of {', '.join(RECIPES)}")
    broadcast: str | None = Field(None, description=f"choose one of {', '.join(BROADCASTS)}")
    rule: Annotated[str, Field(pattern=r"^[^:]+$")] | None = Field(
        None, description="choose one that `p2pnode list rules` names"
    )
    sub_rounds: Annotated[int, Field(ge=1, le=64)] | None = None
    gather: Wait | None = Field(None, description="choose quorum or all")
    redundancy: Annotated[int, Field(ge=0, lt=MEMBERS_MAX)] | None = None
    local_steps: Annotated[int, Field(ge=1, le=1000)] | None = None
    placement: Placement | None = Field(None, description="choose worker or update")
    wire: Wire | None = Field(None, description=f"choose one of {', '.join(WIRES)}")
    staleness: Staleness | None = None
    slices: Annotated[int, Field(ge=1, le=SLICES_MAX)] | None = None
    circle: Annotated[int, Field(ge=CIRCLE_MIN, lt=MEMBERS_MAX, multiple_of=2)] | None = None
    patience: Annotated[float, Field(ge=0, le=PATIENCE_MAX_S)] | None = None
    patience_max: Annotated[float, Field(ge=0, le=PATIENCE_MAX_S)] | None = None
    codec: str | None = Field(None, description=f"choose one of {', '.join(CODECS)}")
    outer_lr: Annotated[float, Field(gt=0, le=10)] | None = None
    outer_momentum: Annotated[float, Field(ge=0, le=0.99)] | None = None
    overlap: bool = False
    secure_aggregation: bool = Field(False, exclude_if=lambda wanted: not wanted)  # earlier releases refuse both keys
    collusion: Annotated[int, Field(ge=1, lt=MEMBERS_MAX)] | None = Field(None, exclude_if=lambda t: t is None)
    revision: Annotated[int, Field(ge=1, le=REVISION)] | None = Field(None, description="upgrade p2pnode")

    @model_serializer(mode="wrap")
    def _write_what_is_stated(self, write: SerializerFunctionWrapHandler) -> dict[str, Any]:
        """Earlier releases refuse these keys, and can run every network without them."""
        unstated = (("revision", None), ("overlap", False))
        return {key: value for key, value in write(self).items() if (key, value) not in unstated}

    @field_validator("slices")
    @classmethod
    def _one_slice_is_the_default(cls, slices: int | None) -> int | None:
        return None if slices == 1 else slices

    @property
    def _leaves_patience_open(self) -> bool:
        return self.name == "consensus" and self.patience_max is None

    @property
    def _leaves_rule_open(self) -> bool:
        return self.name == "consensus" and self.rule is None and not self.secure_aggregation

    def for_new_network(self, *, certify: bool = False) -> Self:
        """These settings, stating each default that differs from what its absence means in a genesis."""
        stated: dict[str, object] = {}
        if self._leaves_patience_open:
            stated["patience_max"] = resolve_patience(self.patience, None)[1]
        if self._leaves_rule_open:
            stated["rule"] = RECIPES[self.name].rule
        if self.revision is None and (certify or self.name == "consensus"):
            stated["revision"] = REVISION
        return self.model_copy(update=stated)

    def with_stated_collusion(self, committee: Committee) -> Self:
        """These settings with the t of these members, so that no change of members can lower it."""
        return self.model_copy(update={"collusion": self.recipe(committee).collusion or None})

    def recipe(self, committee: Committee, *, guarded: bool = True) -> Recipe:
        """The recipe with all options resolved.

        Raises:
            ConfigError: for an unknown name, or if no theorem covers the recipe at this n and f.
        """
        options = self.model_dump(exclude={"revision"})
        if self._leaves_patience_open:
            options["patience"] = options["patience_max"] = PATIENCE_S if self.patience is None else self.patience
        if self._leaves_rule_open:
            options["rule"] = UNSTATED_RULE
        recipe = build_recipe(committee=committee, rounds=options.pop("sub_rounds"), guarded=guarded, **options)
        if recipe.consensus is None:
            return recipe
        return replace(recipe, consensus=replace(recipe.consensus, revision=self.revision or 1))


MEANINGS_MAX, MEANING_LENGTH_MAX = 48, 250


class ModelFingerprint(Settings):
    """Every member's model before the first step; see `p2pnode.training.weights.Fingerprint`.

    Args:
        parameters: elements of an exchanged vector.
        layout: digest of the names, shapes and dtypes of all weights, and of which are exchanged.
        start: digest of the initial weights.
        meaning: settings that sites must share beside the weights, such as the labels of a Hugging Face model.
    """

    parameters: Annotated[int, Field(ge=1)]
    layout: Digest
    start: Digest
    meaning: Annotated[
        tuple[Annotated[str, Field(pattern=r"^[ -~]+$", max_length=MEANING_LENGTH_MAX)], ...],
        Field(max_length=MEANINGS_MAX, strict=False, exclude_if=lambda lines: not lines),
    ] = ()


class Training(Settings):
    """The learning task and its schedule. The learning rate is lr / (1 + ⌊step / lr_decay_every⌋).

    Args:
        task: name of a built-in task, of a plug-in's, or of your own.
        alpha: Dirichlet concentration of labels a node: the smaller, the fewer labels a node has. By default the data
            are split i.i.d.
        steps: learning steps of the whole run.
        local_batch: samples in a mini-batch of one node.
        momentum: Polyak's β, in m ← βm + (1−β)g.
        lr: the first learning rate, as of `torch.optim.SGD`.
        lr_decay_every: steps after which the learning rate is divided by 2, 3, …; 0 keeps it.
        clip: the largest norm of a gradient; longer ones are scaled down to it. By default none is.
        clip_samples: the largest norm of a single sample's gradient, before their mean is taken. So no sample, and no
            poison among them, moves a step far. It is 1 with privacy, and else there is no limit.
        privacy: ε of differential privacy: how much a member's vectors may reveal about any of its samples, in this run
            and all earlier ones of its home. By default there is no limit.
        delta: δ of differential privacy: the probability with which they may reveal more; 1e-5 with privacy.
        average_samples: the average number of samples of a member. Members with more of them take longer steps, up to
            twice as long, and members with fewer shorter ones. In consensus their updates get weights instead. By
            default all members count alike.
        proximal: FedProx's μ: how strongly local steps draw the model back to where they began. By default not at all.
        balance: whether each site corrects its draws and its loss for its skew of labels.
        class_shares: for which shares of the classes the balanced model's probabilities hold: a number for each class,
            `equal`, or `agreed` from the sites' counts. By default those of a data set that all share, else equal.
        balance_floor: the least share of a class in a balanced site's loss, relative to a site with all classes. A low
            one resists colluders better, but separates classes slowly if no site has both. By default 0.2; a new
            genesis of consensus with f ≥ 2 has 0.05.
        loop_rounds: the rounds that the creator's script needed. While `steps` equals it, each site spreads the steps
            that its own script plans over the rounds. By default all sites take the same number of local steps.
        model: fingerprint of your own model; left out for a built-in task.
        data: what every site's data must look like, and how they are scaled; by default the genesis does not say.
    """

    model_config = _SHORT_TEXTS

    task: Annotated[str, Field(pattern=r"^[^:]+$")] = Field(
        "digits", description="choose one that `p2pnode list tasks` names, or the name of your own"
    )
    alpha: Annotated[float, Field(gt=0, le=1e6)] | None = None
    steps: Annotated[int, Field(ge=1, le=10**9)]
    local_batch: Annotated[int, Field(ge=1, le=2**20)]
    momentum: Annotated[float, Field(ge=0, lt=1)]
    lr: Annotated[float, Field(gt=0)]
    lr_decay_every: Annotated[int, Field(ge=0)] = 0
    clip: Annotated[float, Field(gt=0)] | None = None
    clip_samples: Annotated[float, Field(gt=0)] | None = None
    privacy: Annotated[float, Field(gt=0, le=1000)] | None = None
    delta: Annotated[float, Field(gt=0, lt=1)] | None = Field(
        None, description="leave it out, or choose one with a privacy"
    )
    average_samples: Annotated[float, Field(gt=0)] | None = None
    proximal: Annotated[float, Field(gt=0)] | None = None
    balance: bool = Field(False, exclude_if=lambda wanted: not wanted)  # earlier releases refuse these two keys
    class_shares: shares.ClassShares | None = Field(None, description=shares.REMEDY, exclude_if=lambda one: one is None)
    balance_floor: Annotated[float, Field(gt=0, le=1)] | None = Field(None, exclude_if=lambda floor: floor is None)
    loop_rounds: Annotated[int, Field(ge=1, le=10**9)] | None = Field(None, exclude_if=lambda rounds: rounds is None)
    model: ModelFingerprint | None = None
    data: DataSchema | None = None

    _lr_is_step_size: bool = False

    @property
    def lr_is_step_size(self) -> bool:
        """Whether the first release made the genesis. Its `lr` is γ, which is 1/(1−β) times that of torch's SGD."""
        return self._lr_is_step_size

    @property
    def opens(self) -> bool:
        """Whether the members agree on statistics of their data in a round before training."""
        return self.data is not None and self.data.statistics == "agreed"

    def require_balance(self) -> None:
        """Raise `ConfigError` unless `balance` fits the other settings."""
        shares.require_balance(self.class_shares, balance=self.balance, private=self.privacy is not None)

    def for_new_network(self, recipe: str, f: int) -> Self:
        """These settings, stating each default that differs from what its absence means in a genesis."""
        floor = self.balance_floor or shares.stated_floor(recipe, f, balance=self.balance)
        return self.model_copy(update={"balance_floor": floor})

    @property
    def step_size(self) -> float:
        """The first γ of θ ← θ − γm, where m ← βm + (1−β)g."""
        return self.lr if self._lr_is_step_size else self.lr / (1 - self.momentum)

    @model_validator(mode="before")
    @classmethod
    def _privacy_has_defaults(cls, values: Any) -> Any:  # noqa: ANN401  as given
        if not isinstance(values, dict) or values.get("privacy") is None:
            return values
        return values | {name: value for name, value in _WITH_PRIVACY.items() if values.get(name) is None}

    @field_validator("task")
    @classmethod
    def _task_can_be_shown(cls, task: str) -> str:
        if one_line(task) != task:
            raise ValueError("it has a character that cannot be shown")
        return task

    @field_validator("delta")
    @classmethod
    def _delta_is_of_privacy(cls, delta: float | None, info: ValidationInfo) -> float | None:
        if delta is not None and info.data.get("privacy", 0) is None:
            raise ValueError("there is no privacy")
        return delta


class PreviousEpoch(Settings):
    """The network that this one continues, after a change that its members decided. Each member keeps its model.

    Args:
        network: its hash.
        steps: how many steps it took. This network counts on from there.
        first: the hash of the network with which it all began.
    """

    network: Digest
    steps: Annotated[int, Field(ge=0, le=10**9)]
    first: Digest


class Genesis(Settings):
    """What all nodes of a network agree on.

    Args:
        version: of this format. A new genesis has 2; by default the lowest that has all settings in use.
        seed: of the initial model, data split and batches.
        f: how many members may be Byzantine or offline.
        recipe: what a step exchanges, and how.
        vectors: whether vectors travel under TLS or without it. Messages always travel under TLS.
        expel: whether the others remove a member as soon as it is proven to equivocate. Its owner is not asked.
        certify: whether an asynchronous recipe ends with one model that a quorum signs, as consensus always does.
        score_every: rounds of consensus between two scores of the common model that the sites share; by default, and
            with 0, they share none. A new genesis without privacy has a tenth of its steps.
        keep_best: whether the certified model is that of the round with the best scores, and not the last.
        stop_after: scores in a row without a better one after which the network ends; by default it takes all steps.
        training: the learning task and its schedule.
        deal: random bytes that decide who exchanges vectors with whom, where not all do. They must be drawn after the
            members are known: else the last one could choose its key by its neighbours.
        previous: the network that this one continues; by default none.
        members: all n of them.
    """

    version: Literal[1, 2] = Field(1, description="make the genesis with this version of p2pnode")
    seed: Annotated[int, Field(ge=0, lt=2**63)] = 0
    f: Annotated[int, Field(ge=0, lt=MEMBERS_MAX)]
    recipe: RecipeSettings = RecipeSettings()
    vectors: Literal["tls", "plain"] = Field(
        "tls", description="choose tls, or plain where nobody but the members can listen to the network"
    )
    expel: bool = False
    certify: bool = False
    score_every: Annotated[int, Field(ge=0, le=10**9)] | None = Field(None, exclude_if=lambda one: one is None)
    keep_best: bool = Field(False, exclude_if=lambda wanted: not wanted)
    stop_after: Annotated[int, Field(ge=1, le=10**9)] | None = Field(None, exclude_if=lambda one: one is None)
    training: Training
    deal: Digest | None = None
    previous: PreviousEpoch | None = None
    members: Annotated[
        tuple[Member, ...], Field(min_length=1, max_length=MEMBERS_MAX, strict=False, fail_fast=True)
    ] = Field(description=f"list from 1 to {MEMBERS_MAX} members, each with its own name, public_key and address")

    @model_validator(mode="wrap")
    @classmethod
    def _read_version(cls, values: object, read: ModelWrapValidatorHandler[Self]) -> Self:
        genesis = read(values)
        if genesis.version > 1 or not isinstance(values, dict):
            return genesis
        if later := next(versions.later_settings(genesis), None):
            if "version" in values:
                raise ValueError(f"{later} needs version 2")
            return read(values | {"version": 2})
        if isinstance(training := values["training"], dict) and training.keys() == versions.FIRST_TRAINING:
            genesis.training._lr_is_step_size = "version" in values
        return genesis

    @model_serializer(mode="wrap")
    def _write_version(self, write: SerializerFunctionWrapHandler) -> dict[str, Any]:
        dumped: dict[str, Any] = write(self)
        if self.version > 1:
            return dumped
        keys = versions.FIRST_RELEASE if self.training.lr_is_step_size else versions.VERSION_1
        return versions.without_defaults(self, dumped, keys)

    @field_validator("members")
    @classmethod
    def _members_differ(cls, members: tuple[Member, ...], info: ValidationInfo) -> tuple[Member, ...]:
        # Members may know different addresses of a peer, and must all find the same network valid after a change.
        for what in ("name", "public_key", *(("address",) if info.data.get("previous") is None else ())):
            values = Counter(filter(None, (getattr(member, what) for member in members)))
            value, count = max(values.items(), key=lambda pair: pair[1], default=("", 0))
            if count > 1:
                raise ValueError(f"{count} members share the {what} {value}")
        return members

    @property
    def committee(self) -> Committee:
        """n and f.

        Raises:
            ConfigError: if f ≥ n.
        """
        n = len(self.members)
        if self.f >= n:
            raise ConfigError(f"f = {self.f}: at least one of the {n} members must be honest. Remedy: choose f < {n}")
        return Committee(n, self.f)

    @property
    def resolved_recipe(self) -> Recipe:
        """The recipe with all options resolved.

        Raises:
            ConfigError: if no theorem covers it at this n and f.
        """
        recipe = self.recipe.recipe(self.committee)
        return recipe.with_gradients_only() if self.version == 1 else recipe

    @property
    def outline(self) -> Recipe:
        """The recipe with its default rule in place of the stated one. Resolving it imports no plug-in."""
        return self.recipe.model_copy(update={"rule": None}).recipe(self.committee, guarded=False)

    @property
    def network(self) -> bytes:
        """The 32-byte hash that identifies the network."""
        agreed = self.model_dump(mode="json", exclude={"members": {"__all__": {"address", "relays"}}})
        agreed = versions.without_defaults(self, agreed, versions.ALWAYS_HASHED)
        canonical = json.dumps(agreed, sort_keys=True, separators=(",", ":"), ensure_ascii=True)
        return blake3.blake3(_DOMAIN + canonical.encode()).digest()

    @property
    def revision(self) -> int:
        """Of the computation in rounds; see `p2pnode.config.consensus.REVISION`."""
        return self.recipe.revision or 1

    @property
    def ends_certified(self) -> bool:
        """Whether the members end with one model, and sign it."""
        return self.certify or self.resolved_recipe.consensus is not None

    @property
    def first_step(self) -> int:
        """The step with which this network begins."""
        return 0 if self.previous is None else self.previous.steps

    @property
    def first_network(self) -> bytes:
        """The hash of the network with which it all began. Checkpoints carry it, as models outlast changes."""
        return self.network if self.previous is None else bytes.fromhex(self.previous.first)

    @property
    def certificates_der(self) -> tuple[bytes, ...]:
        return tuple(certificate_der(member.certificate) for member in self.members)

    @property
    def text(self) -> str:
        """The content of its file."""
        return self.model_dump_json(indent=2) + "\n"

    @property
    def public(self) -> Self:
        """The same network without the relays' tokens, for those who only verify its proofs and models."""
        members = tuple(member.with_relays(lambda relay: relay.hidden) for member in self.members)
        return self.model_copy(update={"members": members})

    def save(self, path: Path) -> None:
        path.write_text(self.text, encoding="utf-8")

    @classmethod
    def load(cls, path: Path) -> "Genesis":
        """Read and check a genesis file.

        Raises:
            ConfigError: if the file is missing, a value is wrong, or no theorem covers the recipe.
        """
        return cls.checked(read_json(path), path)

    @classmethod
    def checked(cls, values: Mapping[str, Any], source: str | Path) -> "Genesis":
        """The genesis of these values.

        Raises:
            ConfigError: naming the source, if a value is wrong; or if no theorem covers the recipe, or it ignores a
                setting.
        """
        versions.GENESIS.refuse_newer(values.get("version"), source)
        genesis = check(cls, values, source)
        recipe = genesis.resolved_recipe
        recipe.gradient_steps(genesis.training.steps)  # raises if there are none
        if (steps := genesis.training.steps) < (taken := genesis.first_step):
            raise ConfigError(f"{source}: steps = {steps}: the network has taken {taken}. Remedy: choose more")
        if recipe.circle is not None and genesis.deal is None:
            raise ConfigError(f"{source}: no deal. Remedy: make the genesis with `p2pnode genesis new`, which draws it")
        if genesis.training.average_samples is not None:
            require_own_steps(recipe.name, "average_samples")
            if recipe.consensus is not None:
                require_weighable(recipe.exchanges[0].rule, private=genesis.training.privacy is not None)
        if genesis.training.proximal is not None and recipe.local_steps == 1:
            raise ConfigError(
                f"proximal: it acts from the second local step on, but nodes of {recipe.name} take only one between "
                "exchanges. Remedy: choose more local_steps, or leave proximal out"
            )
        if genesis.vectors == "plain" and (relayed := [member.name for member in genesis.members if member.relays]):
            raise ConfigError(
                f'vectors = "plain": the relay of {relayed[0]} could read them. Remedy: choose vectors = "tls", or use '
                "no relays"
            )
        if genesis.certify:
            require_closing_round(genesis.committee)
        private = genesis.training.privacy is not None
        require_scoring(
            recipe.name, genesis.score_every, genesis.stop_after, keep_best=genesis.keep_best, private=private
        )
        genesis.training.require_balance()
        if genesis.training.class_shares == shares.AGREED:
            shares.require_agreement(recipe.name, consensus=recipe.consensus is not None)
        if genesis.training.opens:
            _require_opening_round(genesis)
        if genesis.training.privacy is not None:
            require_constant_batches(recipe)
        return genesis


def loopback_among_remote(genesis: Genesis) -> list[Member]:
    """The members that only their own machine can reach, if others are elsewhere."""
    places = [[one.address, *(RelayUrl.parse(url).address for url in one.relays)] for one in genesis.members]
    local = [all(place is None or is_loopback(place) for place in own) for own in places]
    return [] if all(local) else [member for member, only in zip(genesis.members, local, strict=True) if only]


def require_closing_round(committee: Committee) -> None:
    """Raise `ConfigError` unless these members can agree on one model."""
    n, f = committee.n, committee.f
    if not 3 * f < n <= ROUND_MEMBERS_MAX:
        raise ConfigError(
            f"certify: agreeing on one model needs from 3f+1 = {3 * f + 1} to {ROUND_MEMBERS_MAX} members, and there "
            f"are {n}. Remedy: change f or the members, or leave certify out"
        )


def _require_opening_round(genesis: Genesis) -> None:
    remedy = 'write statistics = "schema" in the schema, with a public centre and scale for each column of numbers'
    if genesis.training.privacy is not None:
        raise ConfigError(f"privacy: agreed statistics would reveal each site's exact means. Remedy: {remedy}")
    if not RECIPES[genesis.recipe.name].consensus:
        raise ConfigError(
            f"statistics: nodes of {genesis.recipe.name} cannot agree on them. Remedy: choose --recipe consensus, or "
            + remedy
        )


def require_constant_batches(recipe: Recipe) -> None:
    """Check that all batches of a private run have the same size, for which its noise is computed.

    Raises:
        ConfigError: if they grow.
    """
    if recipe.batch_grows:
        raise ConfigError(
            f"privacy: the batches of {recipe.name} grow, and reveal more with each step. Remedy: choose a recipe with "
            "constant batches, as trimmed or monna"
        )


def read_json(
    path: Path,
    missing: str = "make one with `p2pnode init`, or name the one in a member's home",
    damaged: str = "copy it again from another member",
) -> dict[str, Any]:
    """Read a JSON object.

    Args:
        missing, damaged: remedies for an unreadable and for a wrong file.

    Raises:
        ConfigError: if the file is missing, unreadable or not a JSON object.
    """
    return user_files.read_json(path, user_files.RECORD_FILE_BYTES_MAX, missing, damaged)
