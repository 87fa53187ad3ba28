"""This module defines the types with which a setting of a genesis is declared.

Each field of a genesis is annotated with a `Setting`, which has its flag, its default and its conditions.
`p2pnode.config.settings.table` collects these declarations, and derives conflicts, warnings and inheritance from them.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from types import SimpleNamespace
from typing import Any, Literal, Self

from p2pnode.config.data_schema import DataSchema
from p2pnode.config.recipe_templates import RECIPES, RecipeTemplate
from p2pnode.config.settings import Described
from p2pnode.findings import Finding, Verdict


class Panel(StrEnum):
    """A Panel is a heading under which `--help-all` lists options, in this order. `--help` shows only the first."""

    USUAL = "Usual options"
    SITES = "Sites and keys"
    CONSENT = "Consent"
    TABLES = "Tables"
    DATA = "Other data"
    TRAINING = "Training"
    PRIVACY = "Privacy"
    DEFENCE = "Defence"
    ROUNDS = "Rounds of consensus"
    SCORES = "Scores of the common model"
    ASYNCHRONOUS = "Asynchronous recipes"
    LINKS = "Links and processes"
    WATCHING = "Watching"
    FAULTS = "More attacks and faults"
    SIMULATION = "Simulation"


@dataclass(frozen=True)
class Facts:
    """Facts hold what is known about a network apart from its settings, such as its size, its model and its data.

    The conditions and defaults of settings read these facts. A fact that is left at its default causes no refusal.

    Args:
        new: whether the genesis is still a draft, in which the settings that the user left out will get their defaults.
        members: the number of members, or None if it is unknown.
        expected_members: the number of members for which a draft chooses its defaults, or 0 if it is unknown.
        f: the number of Byzantine members that the network tolerates.
        relayed: the name of some member that has a relay, or None if no member has one.
        source: whether a draft trains a task, the sites' tables or a user's script. It is None if that is unknown.
        loop: whether the user's own training loop computes the steps, so that the node sees only weights.
        shards: whether the nodes split one data set among them, as in a testnet.
        colocated: whether the nodes share one machine, as in a testnet.
        schema: the description of the columns and classes that every site's data must have.
        rows: the number of training rows in each table that is available on this machine.
        class_counts: the number of training rows of each class in these tables.
        parameters: the number of the model's parameters.
        coded: whether the user's code makes the model, and so may bring any optimizer. It is None if that is unknown.
        own_optimiser: whether the task brings an optimizer that replaces SGD.
        personal: the part of the model that the nodes do not exchange, or None if they exchange all of it.
        opponents: whether separate optimizers train parts of the model, as in a GAN.
        balanced: whether a script corrects for skewed labels, or the node does so by default for a task. It is None
            if the node does that only when the user asks for it.
        splits: whether the task splits one data set among the nodes, instead of giving each node its own.
        wishes: the values that the task, the script or the tables propose for settings that the user left out.
        sites: the number of sites for which remedies are tried and `--privacy` chooses a schedule, or 0 for neither.
        samples: the number of training samples of each site whose data are available, in a draft with privacy.
        spent: the privacy budget ε that earlier runs on these data may have used.
        running_statistics: whether a layer that is not personal has running statistics, as BatchNorm does.
        evaluates: whether the node can have a model scored. A script must give `evaluate=` for that.
    """

    new: bool = False
    members: int | None = None
    f: int = 0
    relayed: str | None = None
    source: Literal["task", "table", "script"] | None = None
    loop: bool = False
    shards: bool = False
    colocated: bool = False
    schema: DataSchema | None = None
    rows: Sequence[int] = ()
    class_counts: Sequence[int] = ()
    parameters: int | None = None
    coded: bool | None = None
    own_optimiser: bool = False
    personal: str | None = None
    opponents: bool = False
    balanced: bool | None = None
    splits: bool = True
    wishes: Mapping[str, Any] = field(default_factory=dict)
    sites: int = 0
    samples: Sequence[int] = ()
    spent: float = 0.0
    expected_members: int = 0
    running_statistics: bool = False
    evaluates: bool = True


class Choices(SimpleNamespace):
    """Choices hold the value of every setting of a network as an attribute, such as `choices.recipe`.

    `p2pnode.config.settings.table.choose` creates them. `choices | values` returns a copy with some values replaced.

    Attributes:
        facts: what is known about the network apart from its settings, such as the number of members.
        given: the names of the options that the user typed.
    """

    facts: Facts
    given: frozenset[str]

    def __or__(self, values: Mapping[str, Any]) -> Self:
        return type(self)(**{**vars(self), **values})

    def __getitem__(self, name: str) -> Any:  # noqa: ANN401  of that setting
        return getattr(self, name)

    @property
    def template(self) -> RecipeTemplate:
        """Return the definition of the chosen recipe, which says what the nodes exchange, and has the defaults."""
        return RECIPES[self.recipe]

    @property
    def rounds(self) -> bool:
        """Return whether the chosen recipe is one in which the members agree on one common model in each round."""
        return self.template.consensus

    @property
    def gradients(self) -> int:
        """Return the number of gradients that a node computes between two exchanges with its peers."""
        return int(
            self.local_steps or self.drafted_local_steps or (1 if self.shared_noise else self.template.local_steps)
        )

    @property
    def drafted_local_steps(self) -> int | None:
        """Return the local steps that a draft states for its recipe, or None if it keeps those of the recipe's papers.

        Stale gradients allow only one. Slices and circles already mix the models more slowly, and the schedules of
        tables and of private runs are fitted to one.
        """
        mixes_slowly = (self.slices or 1) > 1 or self.circle is not None
        needs_one = self.staleness or mixes_slowly or self.privacy or self.facts.source == "table"
        return self.template.drafted_local_steps if self.facts.new and not needs_one else None

    @property
    def exchanged(self) -> list[str]:
        """Return what the nodes send in each exchange of one step, in order: "model", "parameters" or "gradient"."""
        return [part.what for part in self.template.parts]


@dataclass(frozen=True)
class Need:
    """A Need is a condition that the rest of the network must meet if a certain setting is in use.

    If the condition is not met, the user gets a finding with the cause and the remedies. These texts may contain the
    values of settings, as in `{c.recipe}`.

    Args:
        code: the last part of the finding's code, `conflict.SETTING.CODE`.
        holds: the function that takes the network's settings, and returns a true value if they meet the condition.
        cause: the text that explains the conflict.
        remedies: the ways to resolve the conflict, besides leaving the setting out. A command omits a remedy that names
            a flag which the command lacks.
        verdict: "bad" if the network is refused, or "note" if it can run but the setting has no effect. The user sees
            such a note only when drafting a genesis.
    """

    code: str
    holds: Callable[[Choices], object]
    cause: str
    remedies: tuple[str, ...] = ()
    verdict: Verdict = "bad"


@dataclass(frozen=True)
class Weakening:
    """A Weakening declares a change of a setting by which the next network protects a site less than the present one.

    If the change occurs, the site's owner gets a note.

    Args:
        code: the last part of the note's code, `weaker.CODE`.
        applies: the function that takes the old and the new settings, and returns a true value if the change occurs.
        text: the note's text. It may contain old and new values, as in `{old.privacy}` and `{new.privacy}`.
    """

    code: str
    applies: Callable[[Choices, Choices], object]
    text: str


Tell = Callable[[Finding], None]
"""A function of this type receives a finding to show to the user, such as the reason for a default."""

Inheritance = Callable[[Choices, Choices], object]
"""A function of this type decides whether a setting keeps its value in the network's next experiment.

It takes the present settings and those of the next experiment, and returns a true value to keep the setting.
"""


def always(_old: Choices, _new: Choices) -> bool:
    """Return True, so that the next experiment always inherits the setting's value."""
    return True


def never(_old: Choices, _new: Choices) -> bool:
    """Return False, so that the next experiment never inherits the setting's value."""
    return False


def with_recipe(old: Choices, new: Choices) -> bool:
    """Return whether the next experiment has the same recipe, so that it inherits the setting's value only then."""
    return bool(old.recipe == new.recipe)


@dataclass(frozen=True)
class Setting(Described):
    """A Setting declares all that commands must know about one setting of a genesis, such as its flag and conditions.

    It annotates the setting's pydantic field, which has the type, the limits and the plain default. Before a site
    joins, the consent screen lists each setting that differs from its default, unless the field is also annotated as
    `Harmless`.

    Args:
        panel: the heading under which the help lists the setting's flag, or None if no flag sets it.
        example: a value that has an effect. The tests that combine pairs of settings use it.
        metavar: the name of the flag's value in the help.
        parse: the function that turns the flag's text into a value, if the field's type is not a plain one.
        is_list: whether the flag's text is a list with commas. Repeating the flag then extends the list.
        idle: a value that means the same as leaving the setting out.
        needs: the conditions that the rest of the network must meet if the setting is in use.
        default: the function that computes the value for a new genesis from the other settings and the facts, if the
            user left the setting out. It may report its reason through its second argument.
        scheduled: whether the setting is part of the training schedule, whose defaults come from the task. The next
            experiment keeps its value if the task, the model and the recipe stay the same.
        off_at_zero: whether the user must give 0 to turn the setting off, because its default would turn it on.
        on_by_default: whether this switch may be on if the user leaves it out. `--no-OPTION` is then a value of its
            own. A genesis that does not state the switch has it off.
        prefers_rounds: whether using the setting makes `consensus` the default recipe. A need with the code "rounds"
            has the same effect.
        inherit: the function that decides whether the next experiment keeps the setting's value.
        weakens: the changes of the setting that protect a site less, so that its owner must be told.
        simulated: whether the simulator honours the setting. Otherwise the simulator refuses it.
        planned: whether `p2pnode plan` honours the setting. Otherwise that command refuses it.
    """

    panel: Panel | None = None
    example: object = None
    metavar: str | None = None
    parse: Callable[[str], object] | None = None
    is_list: bool = False
    idle: object = None
    needs: tuple[Need, ...] = ()
    default: Callable[[Choices, Tell], object] | None = None
    scheduled: bool = False
    off_at_zero: bool = False
    on_by_default: bool = False
    prefers_rounds: bool = False
    inherit: Inheritance = always
    weakens: tuple[Weakening, ...] = ()
    simulated: bool = False
    planned: bool = False
