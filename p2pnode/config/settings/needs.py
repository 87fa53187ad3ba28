"""The conditions that several settings share."""

from collections.abc import Callable
from dataclasses import replace

from p2pnode.config.recipe_templates import MODEL_RECIPES
from p2pnode.config.settings.declaration import Choices, Need

ROUNDS_CODE = "rounds"

ALL_AWAITED = "every node waits for all members at f = 0"

CONSENSUS = "choose --recipe consensus"


def rounds(cause: str, *others: str) -> Need:
    """`others` choose options that take the setting's place."""
    return Need(ROUNDS_CODE, lambda c: c.rounds, cause, (CONSENSUS, *(f"{one} instead" for one in others)))


def no_rounds(reason: str, *others: str) -> Need:
    """`others` choose options that take the setting's place."""
    remedies = tuple(f"{one} instead" for one in others)
    return Need("asynchronous", lambda c: not c.rounds, f"consensus has no such option, as {reason}", remedies)


def effect(code: str, holds: Callable[[Choices], object], reason: str, *remedies: str) -> Need:
    """A condition without which the setting changes nothing. It follows the needs that refuse."""
    return Need(code, holds, f"it has no effect, as {reason}", remedies, "note")


def has_circles(c: Choices) -> bool:
    """Whether the members are known to be too many for one circle."""
    size = c.circle or c.template.circle
    return size is not None and c.facts.members is not None and size < c.facts.members - 1


def gradients(duty: str) -> Need:
    return Need(
        "loop",
        lambda c: not c.facts.loop,
        f"the node must {duty}, but it cannot see the gradients of your own loop",
        ("train by p2pnode.fit", "give a --task in place of the script"),
    )


COMMON_MODEL = rounds("it acts on updates of a common model, and nodes of {c.recipe} have none")

SCORED_MODEL = rounds("nodes of {c.recipe} have no common model to score")

OWN_STEPS = Need(
    "own-steps",
    lambda c: c.recipe in MODEL_RECIPES,
    "nodes of {c.recipe} agree on gradients and step along them, so none takes steps of its own",
    (f"choose a --recipe that exchanges models ({', '.join(MODEL_RECIPES)})",),
)

NO_SCRIPT = Need(
    "script",
    lambda c: c.facts.source != "script",
    "a script has its own model, data, optimizer and evaluation",
    ("put the script's own arguments after its name",),
)

NO_SCRIPT_SCHEDULE = replace(
    NO_SCRIPT, remedies=("let the script read the value by `p2pnode.setting`, and state it by `--setting NAME=VALUE`",)
)

NO_TABLES = Need("tables", lambda c: c.facts.source != "table", "the tables are the task, and each is one site's data")

NO_OWN_OPTIMISER = Need(
    "optimiser",
    lambda c: not c.facts.own_optimiser or c.facts.source == "script",
    "{c.task} has an optimiser of its own",
    ("change the function that the task names as optimiser",),
)

NO_HESSIAN = Need(
    "hessian",
    lambda c: not c.template.preconditioned,
    "the Hessian that ipg exchanges would still show each sample",
    ("choose another --recipe",),
)
