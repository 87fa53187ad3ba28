"""The genesis: the members, f, the recipe and the learning task, the same for all nodes of a network.

Its hash identifies the network and is part of every signature, so that no signature is valid in another network. The
hash leaves out addresses and relays, so that a member can move.
"""

import json
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Any, Self

from pydantic import (
    Field,
    ModelWrapValidatorHandler,
    SerializerFunctionWrapHandler,
    ValidationInfo,
    field_validator,
    model_serializer,
    model_validator,
)

from p2pnode.config import class_shares as shares
from p2pnode.config.data_schema import DataSchema, Scaling, is_of_tables
from p2pnode.config.identity.keys import certificate_der, certified_key
from p2pnode.config.newton import too_wide_for_estimates
from p2pnode.config.recipe import Recipe, build_recipe, default_patience_max
from p2pnode.config.recipe_templates import RECIPES, default_rule
from p2pnode.config.relay_url import RELAYS_MAX, RelayText, RelayUrl
from p2pnode.config.settings import Address, Harmless, Settings, check, is_loopback
from p2pnode.config.settings.declaration import Choices, Facts
from p2pnode.config.settings.genesis_table import SHORT_TEXTS
from p2pnode.config.settings.network import NetworkFields
from p2pnode.config.settings.recipe import RecipeFields
from p2pnode.config.settings.table import ON_BY_DEFAULT, SETTINGS, choose, require_compatible
from p2pnode.config.settings.training import WITH_PRIVACY, TrainingFields
from p2pnode.config.shared_noise import Noise, Shares, require_sound, round_failure
from p2pnode.errors import ConfigError
from p2pnode.legacy import genesis as stored
from p2pnode.legacy import upgrades
from p2pnode.legacy.formats import CARD
from p2pnode.protocols.committee import MEMBERS_MAX, Committee
from p2pnode.protocols.header import PeerId
from p2pnode.system import user_files
from p2pnode.system.user_text import one_line

Digest = Annotated[
    str, Field(pattern=r"^[0-9a-f]{64}$", description="copy the 64 hexadecimal digits from another member's genesis")
]

Name = Annotated[
    str,
    Field(pattern=r"^[a-z0-9][a-z0-9-]{0,62}$", description="use lower-case letters, digits and hyphens, at most 63"),
]


_IN_THE_NAME = Harmless("the sites compare the network's name, and the gate names each key that changes")
_A_ROUTE = Harmless("a link is encrypted, and opens only to the member's key")
_ONLY_REFUSES = Harmless("it only refuses a model that differs")
_EARLIER = Harmless("it only names an earlier network")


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

    model_config = SHORT_TEXTS

    name: Name
    public_key: Annotated[str, Field(pattern=r"^[0-9a-f]{64}$"), _IN_THE_NAME] = Field(
        description="copy the 64 hexadecimal digits that `p2pnode keygen` printed"
    )
    certificate: Annotated[str, _IN_THE_NAME] = Field(
        description="copy the PEM text that `p2pnode keygen` wrote to cert.pem"
    )
    address: Annotated[Address | None, _A_ROUTE] = Field(None, description="write it as host:port, or [IPv6]:port")
    relays: Annotated[tuple[RelayText, ...], Field(max_length=RELAYS_MAX, strict=False), _A_ROUTE] = Field(
        (), description=f"copy the whole URL that `p2pnode relay` prints, of at most {RELAYS_MAX} relays"
    )

    @model_validator(mode="after")
    def _can_be_reached(self) -> Self:
        if self.address is None and not self.relays:
            raise ValueError(f"{self.name} has neither an address nor relays")
        return self

    @model_serializer(mode="wrap")
    def _write_what_is_used(self, write: SerializerFunctionWrapHandler) -> dict[str, Any]:
        """A card states an address and relays only if it has them."""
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
    def load(cls, path: Path) -> Member:
        """Read a join card.

        Raises:
            ConfigError: if the file is missing, or a value is wrong.
        """
        return check(cls, CARD.content(read_json(path, "make it with `p2pnode keygen`"), path), path)


class RecipeSettings(RecipeFields):
    """The recipe, and options that replace its defaults."""

    @field_validator("slices")
    @classmethod
    def _one_slice_is_the_default(cls, slices: int | None) -> int | None:
        return None if slices == 1 else slices

    @field_validator("gradient_weighting", "tensor_sizes")
    @classmethod
    def _no_weighting_is_not_stated(cls, weighs: bool | None) -> bool | None:
        """False and None mean the same, so they must give the same hash."""
        return weighs or None

    @property
    def _leaves_patience_open(self) -> bool:
        template = RECIPES.get(self.name)
        return template is not None and (template.consensus or template.patient) and self.patience_max is None

    def for_new_network(self) -> Self:
        """These settings, stating each default that differs from what its absence means in a genesis."""
        stated: dict[str, object] = {"revision": upgrades.REVISION}
        if self._leaves_patience_open:
            most = default_patience_max(self.name, self.patience, self.redundancy, self.circle)
            stated["patience_max"] = most if self.name == "consensus" else most or None
        if self.rule != upgrades.stated_rule(vars(self)):
            stated["rule"] = default_rule(self.name, self.slices, self.circle, self.gather, self.redundancy)
        return self.model_copy(update=stated)

    def with_stated_collusion(self, committee: Committee) -> Self:
        """These settings with the t of these members, so that no change of members can lower it."""
        return self.model_copy(update={"collusion": self.outline(committee).collusion or None})

    def outline(self, committee: Committee) -> Recipe:
        """The recipe with its default rule in place of the stated one. Resolving it imports no plug-in."""
        return self.model_copy(update={"rule": None}).recipe(committee, guarded=False)

    def recipe(self, committee: Committee, *, guarded: bool = True) -> Recipe:
        """The recipe with all options resolved.

        Raises:
            ConfigError: for an unknown name, or if no theorem covers the recipe at this n and f.
        """
        options = self.model_dump(exclude={"revision"})
        if self._leaves_patience_open:
            options["patience_max"] = 0.0
        options["rule"] = upgrades.stated_rule(options)
        return build_recipe(committee=committee, rounds=options.pop("sub_rounds"), guarded=guarded, **options)


MEANINGS_MAX, MEANING_LENGTH_MAX = 48, 250


class ModelFingerprint(Settings):
    """Every member's model before the first step; see `p2pnode.training.parameters.weights.Fingerprint`.

    Args:
        parameters: elements of an exchanged vector.
        layout: digest of the names, shapes and dtypes of all weights, and of which are exchanged.
        start: digest of the initial weights.
        meaning: settings that sites must share beside the weights, such as the labels of a Hugging Face model.
        personal: the layers that each site keeps to itself, separated by commas. `layout` has only their names, and
            `start` leaves them out.
        scaling: the statistics with which the initial weights were trained. They replace those of the schema, and
            the sites agree on none. A network of tables has them exactly if it begins with given weights.
    """

    parameters: Annotated[int, Field(ge=1)]
    layout: Annotated[Digest, _ONLY_REFUSES]
    start: Digest
    meaning: Annotated[
        tuple[Annotated[str, Field(pattern=r"^[ -~]+$", max_length=MEANING_LENGTH_MAX)], ...],
        Field(max_length=MEANINGS_MAX, strict=False, exclude_if=lambda lines: not lines),
        _ONLY_REFUSES,
    ] = ()
    personal: Annotated[
        str | None,
        Field(min_length=1, max_length=2**18, exclude_if=lambda names: names is None),
        Harmless("it only keeps weights at the site"),
    ] = None
    scaling: Annotated[Scaling | None, Field(exclude_if=lambda scaling: scaling is None)] = None


class Training(TrainingFields):
    """The task and its schedule. The built-in SGD's rate is lr / (1 + ⌊step / lr_decay_every⌋), until its cooldown.

    Args:
        model: fingerprint of your own model; left out for a built-in task.
        data: what every site's data must look like, and how they are scaled; by default the genesis does not say.
    """

    model: ModelFingerprint | None = None
    data: DataSchema | None = None

    @property
    def is_of_tables(self) -> bool:
        return is_of_tables(self.data)

    @property
    def scaling(self) -> Scaling | None:
        """The statistics that came with the initial weights."""
        return None if self.model is None else self.model.scaling

    @property
    def personal(self) -> str | None:
        """The layers whose shapes and initial values are each site's own."""
        return None if self.model is None else self.model.personal

    @property
    def has_coded_model(self) -> bool:
        """Whether it states a model that a task's or a script's code makes, and not the schema of tables."""
        return self.model is not None and not (self.is_of_tables and self.scaling is not None)

    @property
    def opens(self) -> bool:
        """Whether the members agree on statistics of their data in a round before training."""
        return self.data is not None and self.data.statistics == "agreed" and self.scaling is None

    def for_new_network(self, recipe: str, f: int) -> Self:
        """These settings, stating each default that differs from what its absence means in a genesis."""
        floor = self.balance_floor or shares.stated_floor(recipe, f, balance=self.balance)
        return self.model_copy(update={"balance_floor": floor})

    @property
    def step_size(self) -> float:
        """The first γ of θ ← θ − γm, where m ← βm + (1−β)g."""
        return self.lr / (1 - self.momentum)

    def step_size_at(self, number: int, local_steps: int, gradients: int) -> float:
        """γ for the gradient with this number, in a run with so many in each step and in all."""
        step_size = self.step_size
        if self.lr_decay_every:
            step_size /= 1 + number // local_steps // self.lr_decay_every
        if self.lr_cooldown:
            step_size *= min(1.0, max(0, gradients - number) / (self.lr_cooldown * gradients))
        return step_size

    @property
    def noise(self) -> Noise:
        """The terms of shared noise. Only a network that has it may ask."""
        assert self.noise_multiplier and self.clip and self.clip_samples and self.delta  # noqa: PT018
        reach = self.local_batch * self.clip / self.clip_samples
        return Noise(self.noise_multiplier, reach, round_failure(self.delta, self.steps))

    def require_shareable(self, recipe: Recipe, committee: Committee, parameters: int | None = None) -> None:
        """Check that shared noise, if the recipe has it, is sound with these settings and a model of this size.

        Raises:
            ConfigError: if it is not.
        """
        if not recipe.shares_noise:
            return
        if self.privacy is None or self.noise_multiplier is None or self.clip is None:
            raise ConfigError(
                "shared_noise: it needs privacy, noise_multiplier and clip",
                remedy="state all three",
                code="genesis.shared-noise-incomplete",
            )
        require_sound(committee.n, committee.f, recipe.collusion, self.privacy, self.noise)
        if parameters is None and self.model is not None:
            parameters = self.model.parameters
        if parameters is not None:
            Shares(committee.n, committee.f, recipe.collusion, parameters, self.noise).require_unit()

    @model_validator(mode="before")
    @classmethod
    def _privacy_has_defaults(cls, values: Any) -> Any:  # noqa: ANN401  as given
        if not isinstance(values, dict) or values.get("privacy") is None:
            return values
        return values | {name: value for name, value in WITH_PRIVACY.items() if values.get(name) is None}

    @field_validator("newton")
    @classmethod
    def _gradient_descent_is_not_stated(cls, is_newton: bool | None) -> bool | None:
        """False and None mean the same, so they must give the same hash."""
        return is_newton or None

    @field_validator("task")
    @classmethod
    def _task_can_be_shown(cls, task: str) -> str:
        if one_line(task) != task:
            raise ValueError("it has a character that cannot be shown")
        return task


class PreviousEpoch(Settings):
    """The network that this one continues, after a change that its members decided, or after an upgrade.

    Args:
        network: its hash.
        steps: how many steps it took. This network counts on from there.
        first: the hash of the network with which it all began.
        planned: the most steps that an earlier network of this run had. Only a run that may stop early, and that has
            `leave_one_out`, states it; see `Genesis.planned_steps`.
        upgrade: whether that network is outdated, and this one replaces it; see `p2pnode.legacy.upgrades`. `steps` is
            then that network's first step, since no vote has fixed its last one.
    """

    network: Annotated[Digest, _EARLIER]
    steps: Annotated[int, Field(ge=0, le=10**9)]
    first: Annotated[Digest, _EARLIER]
    planned: Annotated[int | None, Field(ge=1, le=10**9, exclude_if=lambda steps: steps is None), _EARLIER] = None
    upgrade: Annotated[bool, Field(exclude_if=lambda upgrade: not upgrade), _EARLIER] = False


class LeftOut(Settings):
    """The member that has no effect on this network's model; see `p2pnode.config.leave_one_out`.

    Args:
        member: its name.
        main: the hash of the network with which the main run finished.
        recipe: the main run's recipe, if an upgrade has replaced it in this run. The set's other runs derive from it.
    """

    member: Name
    main: Digest
    recipe: Annotated[RecipeSettings | None, Field(exclude_if=lambda recipe: recipe is None), _EARLIER] = None


class Genesis(NetworkFields):
    """What all nodes of a network agree on.

    Args:
        recipe: what a step exchanges, and how.
        training: the learning task and its schedule.
        deal: random bytes that decide who exchanges vectors with whom, where not all do. They must be drawn after the
            members are known: else the last one could choose its key by its neighbours.
        previous: the network that this one continues; by default none.
        left_out: the member that only votes and scores, in a run that follows the main run of `leave_one_out`.
        members: all n of them.
    """

    recipe: RecipeSettings = RecipeSettings()
    training: Training
    deal: Annotated[Digest | None, Harmless("it is drawn after the members are known")] = None
    previous: PreviousEpoch | None = None
    left_out: LeftOut | None = None
    members: Annotated[
        tuple[Member, ...], Field(min_length=1, max_length=MEMBERS_MAX, strict=False, fail_fast=True)
    ] = Field(description=f"list from 1 to {MEMBERS_MAX} members, each with its own name, public_key and address")

    _is_of_first_release: bool = False

    @model_validator(mode="wrap")
    @classmethod
    def _read(cls, values: object, parse: ModelWrapValidatorHandler[Self]) -> Self:
        genesis: Self
        genesis, is_of_first_release = stored.read(values, parse)
        genesis._is_of_first_release |= is_of_first_release
        return genesis

    @model_serializer(mode="wrap")
    def _write(self, write: SerializerFunctionWrapHandler) -> dict[str, Any]:
        return stored.as_written(self, stored.stated(self, write(self)), first_release=self._is_of_first_release)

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

    @model_validator(mode="after")
    def _leaves_a_member_out(self) -> Self:
        if self.left_out is not None and self.left_out.member not in {member.name for member in self.members}:
            raise ValueError(f"left_out names {self.left_out.member}, which is no member")
        if self.left_out is not None and not self.leave_one_out:
            raise ValueError("left_out needs leave_one_out")
        return self

    @property
    def committee(self) -> Committee:
        """n and f.

        Raises:
            ConfigError: if f ≥ n.
        """
        n = len(self.members)
        if self.f >= n:
            raise ConfigError(
                f"f = {self.f}: at least one of the {n} members must be honest",
                remedy=f"choose f < {n}",
                code="genesis.no-honest-member",
            )
        return Committee(n, self.f)

    @property
    def choices(self) -> Choices:
        """Its settings by their names in `p2pnode.config.settings.table`."""
        tables = {"": self, "recipe": self.recipe, "training": self.training}
        values = {
            name: getattr(tables[one.section], one.key) for name, one in SETTINGS.items() if one.section in tables
        }
        relayed = next((member.name for member in self.members if member.relays), None)
        data = self.training.data
        schema = data if data is not None and (data.loss or self.training.newton) else None  # as releases checked
        coded = self.training.has_coded_model
        facts = Facts(members=len(self.members), f=self.f, relayed=relayed, schema=schema, coded=coded)
        return choose(**values | {name: bool(values[name]) for name in ON_BY_DEFAULT}, facts=facts)

    @property
    def resolved_recipe(self) -> Recipe:
        """The recipe with all options resolved. A former rule keeps its name, but no engine can compute it.

        Raises:
            ConfigError: if no theorem covers it at this n and f.
        """
        if (stand_in := upgrades.stand_in(self.recipe.rule)) is None:
            return self.recipe.recipe(self.committee)
        recipe = self.recipe.model_copy(update={"rule": stand_in}).recipe(self.committee)
        named = (replace(one, rule=str(self.recipe.rule)) if one.rule == stand_in else one for one in recipe.exchanges)
        return replace(recipe, exchanges=tuple(named))

    @property
    def outline(self) -> Recipe:
        return self.recipe.outline(self.committee)

    @property
    def network(self) -> bytes:
        """The 32-byte hash that identifies the network."""
        return stored.network_hash(self)

    @property
    def is_outdated(self) -> bool:
        """Whether the members have agreed on a computation that the engines no longer have."""
        return upgrades.upgraded(self.model_dump()) is not None

    @property
    def is_upgrade(self) -> bool:
        """Whether this network replaces an outdated one."""
        return self.replaced_network is not None

    @property
    def replaced_network(self) -> str | None:
        """The hexadecimal hash of the outdated network that this one replaces, or None if it is no upgrade."""
        return self.previous.network if self.previous is not None and self.previous.upgrade else None

    def upgraded(self) -> Genesis:
        """Returns the network that replaces this outdated one. Every member derives the same."""
        values = upgrades.upgraded(self.model_dump())
        assert values is not None
        values["previous"] = PreviousEpoch(
            network=self.network.hex(),
            steps=self.first_step,
            first=self.first_network.hex(),
            planned=None if self.previous is None else self.previous.planned,
            upgrade=True,
        )
        if self.left_out is not None:
            values["left_out"] = self.left_out.model_copy(update={"recipe": self.left_out.recipe or self.recipe})
        return check(Genesis, values, "the upgraded genesis")

    @property
    def up_to_date(self) -> Genesis:
        """This network, or the one that replaces it if it is outdated."""
        return self.upgraded().up_to_date if self.is_outdated else self

    @property
    def ends_certified(self) -> bool:
        """Whether the members end with one model, and sign it."""
        return self.certify or self.outline.consensus is not None

    @property
    def has_estimates(self) -> bool:
        """Whether the members compute a study's estimates beside the model."""
        schema = self.training.data
        if schema is None or not self.training.newton or self.recipe.secure_aggregation or self.left_out is not None:
            return False
        return too_wide_for_estimates(schema, len(self.members)) is None

    @property
    def may_stop_early(self) -> bool:
        """Whether the members shorten the run by themselves, once their scores or their fit call for that."""
        return bool(self.stop_after or self.training.newton)

    @property
    def first_step(self) -> int:
        """The step with which this network begins."""
        return 0 if self.previous is None else self.previous.steps

    @property
    def planned_steps(self) -> int:
        """The steps of a run with `leave_one_out` before it stopped early; else its steps."""
        return max(self.training.steps, (self.previous and self.previous.planned) or 0)

    @property
    def left_out_name(self) -> str | None:
        """The name of the member that is left out, or None if all members train."""
        return None if self.left_out is None else self.left_out.member

    @property
    def left_out_index(self) -> PeerId | None:
        """The position among the members of the one that is left out, or None if all members train."""
        names = [member.name for member in self.members]
        return None if self.left_out is None else PeerId(names.index(self.left_out.member))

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
    def read(cls, path: Path) -> Genesis:
        """Read a genesis file to verify what its members signed. That needs no rule, which may be a member's own code.

        Raises:
            ConfigError: if the file is missing, or a value is wrong.
        """
        values = read_json(path)
        stored.GENESIS.refuse_newer(values.get("version"), path)
        return check(cls, values, path)

    @classmethod
    def load(cls, path: Path) -> Genesis:
        """Read and check a genesis file.

        Raises:
            ConfigError: if the file is missing, a value is wrong, or no theorem covers the recipe.
        """
        return cls.checked(read_json(path), path)

    @classmethod
    def checked(cls, values: Mapping[str, Any], source: str | Path) -> Genesis:
        """The genesis of these values.

        Raises:
            ConfigError: naming the source, if a value is wrong; or if no theorem covers the recipe, or it ignores a
                setting.
        """
        stored.GENESIS.refuse_newer(values.get("version"), source)
        genesis = check(cls, values, source)
        require_compatible(genesis.choices)
        recipe = genesis.resolved_recipe
        recipe.gradient_steps(genesis.training.steps)  # raises if there are none
        genesis.training.require_shareable(recipe, genesis.committee)
        if (steps := genesis.training.steps) < (taken := genesis.first_step):
            raise ConfigError(
                f"{source}: steps = {steps}: the network has taken {taken}",
                remedy="choose more",
                code="genesis.steps-already-taken",
            )
        if recipe.circle is not None and genesis.deal is None:
            raise ConfigError(
                f"{source}: no deal",
                remedy="make the genesis with `p2pnode genesis new`, which draws it",
                code="genesis.no-deal",
            )
        if (scaling := genesis.training.scaling) is not None and not scaling.fits(genesis.training.data):
            raise ConfigError(
                f"{source}: training.model.scaling does not fit the schema's columns",
                remedy="make the genesis again",
                code="genesis.scaling-mismatch",
            )
        if genesis.training.opens:
            _require_opening_round(genesis)
        return genesis


def loopback_among_remote(genesis: Genesis) -> list[Member]:
    """The members that only their own machine can reach, if others are elsewhere."""
    places = [[one.address, *(RelayUrl.parse(url).address for url in one.relays)] for one in genesis.members]
    local = [all(place is None or is_loopback(place) for place in own) for own in places]
    return [] if all(local) else [member for member, only in zip(genesis.members, local, strict=True) if only]


def _require_opening_round(genesis: Genesis) -> None:
    remedy = 'write statistics = "schema" in the schema, with a public centre and scale for each column of numbers'
    if genesis.training.privacy is not None:
        raise ConfigError(
            "privacy: agreed statistics would reveal each site's exact means",
            remedy=remedy,
            code="statistics.not-private",
        )
    if not RECIPES[genesis.recipe.name].consensus:
        raise ConfigError(
            f"statistics: nodes of {genesis.recipe.name} cannot agree on them",
            remedy=f"choose --recipe consensus, or {remedy}",
            code="statistics.need-consensus",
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
