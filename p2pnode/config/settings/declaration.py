"""The terms in which a setting of a genesis is declared. `table` collects the declarations, and derives the rest."""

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
    """The headings of `--help-all`, in their order. `--help` shows the first."""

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
    """What is known of a network beside its settings. A fact that is left out refuses nothing.

    Args:
        new: whether the genesis is still a draft, whose open settings will get their defaults.
        members, f: their numbers.
        relayed: a member that has a relay.
        source: of a draft: what trains.
        loop: whether the user's own loop trains, so that the node sees only weights.
        shards: whether the nodes split one data set, as in a testnet.
        schema: of the sites' data.
        rows: the training rows of each table at hand.
        class_counts: the training rows of each class in these tables.
        parameters: of the model.
        own_optimiser, personal, opponents, balanced, splits: as in `p2pnode.node.runtime.task_setup.TaskSpec`.
        wishes: the values that the task, the script or the tables give to open settings.
        sites: for how many `--privacy` chooses a schedule; 0 if it is to choose none.
        samples: the training samples of each site that is at hand, in a private draft.
        spent: the ε that earlier runs on these data may have used.
    """

    new: bool = False
    members: int | None = None
    f: int = 0
    relayed: str | None = None
    source: Literal["task", "table", "script"] | None = None
    loop: bool = False
    shards: bool = False
    schema: DataSchema | None = None
    rows: Sequence[int] = ()
    class_counts: Sequence[int] = ()
    parameters: int | None = None
    own_optimiser: bool = False
    personal: str | None = None
    opponents: bool = False
    balanced: bool | None = None
    splits: bool = True
    wishes: Mapping[str, Any] = field(default_factory=dict)
    sites: int = 0
    samples: Sequence[int] = ()
    spent: float = 0.0


class Choices(SimpleNamespace):
    """The value of every setting as an attribute; `p2pnode.config.settings.table.choose` makes them.

    Attributes:
        given: the options that the user typed.
    """

    facts: Facts
    given: frozenset[str]

    def __or__(self, values: Mapping[str, Any]) -> Self:
        return type(self)(**{**vars(self), **values})

    def __getitem__(self, name: str) -> Any:  # noqa: ANN401  of that setting
        return getattr(self, name)

    @property
    def template(self) -> RecipeTemplate:
        return RECIPES[self.recipe]

    @property
    def rounds(self) -> bool:
        """Whether the members agree on one common model in each round."""
        return self.template.consensus

    @property
    def gradients(self) -> int:
        """Between two exchanges."""
        return int(self.local_steps or (1 if self.shared_noise else self.template.local_steps))

    @property
    def exchanged(self) -> list[str]:
        """What each exchange of a step is of."""
        return [part.what for part in self.template.parts]


@dataclass(frozen=True)
class Need:
    """A condition on the rest of the network, which applies if a setting is in use.

    Args:
        code: ends the finding's code, `conflict.SETTING.CODE`.
        cause: if it does not hold. This text and the remedies may name choices, as `{c.recipe}`.
        remedies: besides leaving the setting out. A command drops those with flags that it lacks.
        verdict: "note" if the network can run, but the setting has no effect. Only a draft is told.
    """

    code: str
    holds: Callable[[Choices], object]
    cause: str
    remedies: tuple[str, ...] = ()
    verdict: Verdict = "bad"


@dataclass(frozen=True)
class Weakening:
    """A change from one network to the next that protects a site less.

    Args:
        code: ends the finding's code, `weaker.CODE`.
        applies: to the old and the new choices.
        text: may name both, as `{old.privacy}`.
    """

    code: str
    applies: Callable[[Choices, Choices], object]
    text: str


Tell = Callable[[Finding], None]

Inheritance = Callable[[Choices, Choices], object]
"""(the present choices, those of the next experiment) → whether the setting keeps its value."""


def always(_old: Choices, _new: Choices) -> bool:
    return True


def never(_old: Choices, _new: Choices) -> bool:
    return False


def with_recipe(old: Choices, new: Choices) -> bool:
    return bool(old.recipe == new.recipe)


@dataclass(frozen=True)
class Setting(Described):
    """All that commands must know of a setting. It annotates the field, which has the type, limits and default.

    The consent lists each setting that differs from its default, unless the field is also annotated as `Harmless`.

    Args:
        panel: of its flag; None if no flag sets it.
        example: a value with an effect, for the search of pairs.
        metavar: names the flag's value in the help.
        parse: turns the flag's text into a value, if the type is no plain one.
        is_list: whether the flag's text is a list with commas. Repeating the flag then extends the list.
        alone: the words that such a flag takes in place of a list.
        idle: a value that means the same as leaving the setting out.
        needs: its conditions.
        default: gives the value of a new genesis, from the choices and facts. It may tell why.
        scheduled: whether the task has its default. The next experiment keeps it with the task, model and recipe.
        off_at_zero: whether only 0 turns it off, as its default would turn it on.
        prefers_rounds: whether it makes `consensus` the default recipe. So does a need with the code "rounds".
        inherit: whether the next experiment keeps it.
        weakens: the changes of it that a site's owner must hear of.
        simulated, planned: whether the simulator and `plan` honour it. Else they refuse it.
    """

    panel: Panel | None = None
    example: object = None
    metavar: str | None = None
    parse: Callable[[str], object] | None = None
    is_list: bool = False
    alone: tuple[str, ...] = ()
    idle: object = None
    needs: tuple[Need, ...] = ()
    default: Callable[[Choices, Tell], object] | None = None
    scheduled: bool = False
    off_at_zero: bool = False
    prefers_rounds: bool = False
    inherit: Inheritance = always
    weakens: tuple[Weakening, ...] = ()
    simulated: bool = False
    planned: bool = False
