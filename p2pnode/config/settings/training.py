"""The settings in the table `training` of a genesis: the task, its schedule, and the protection of samples."""

from typing import Annotated

from pydantic import Field

from p2pnode.aggregation import registry as rules
from p2pnode.config import class_shares as shares
from p2pnode.config import script_settings
from p2pnode.config.consensus import COORDINATE_RULES
from p2pnode.config.data_schema import is_of_tables
from p2pnode.config.newton import COEFFICIENTS_MAX, MASKED_ROUNDS_MIN, NARROWER, is_linear_table
from p2pnode.config.settings import defaults
from p2pnode.config.settings.declaration import Choices, Need, Panel, Setting, Weakening, never
from p2pnode.config.settings.genesis_table import GenesisTable
from p2pnode.config.settings.needs import (
    CONSENSUS,
    NO_HESSIAN,
    NO_OWN_OPTIMISER,
    NO_SCRIPT,
    NO_SCRIPT_SCHEDULE,
    NO_TABLES,
    OWN_STEPS,
    effect,
    gradients,
    rounds,
)
from p2pnode.config.shared_noise import MULTIPLIER_MIN

WITH_PRIVACY = {"delta": 1e-5, "clip_samples": 1.0}
"""Defaults of a run with privacy."""

REGRESSION_SAMPLES = 6

_OTHER_CLASSES = {"task", "target", "schema", "classes"}
"""Options that may change the classes."""


def _classes(c: Choices) -> tuple[str, ...]:
    """Those that the schema names."""
    schema = c.facts.schema
    return () if schema is None else schema.classes if schema.target is None else schema.target.classes


def _has_classes(c: Choices) -> bool:
    return not c.facts.new or (c.task != "regression" and (not is_of_tables(c.facts.schema) or bool(_classes(c))))


def _regression_has(c: Choices, samples: int) -> bool:
    """Whether each member gets so many samples, if a new network has the task `regression`."""
    return not (c.facts.new and c.task == "regression") or samples * (c.facts.members or 1) <= REGRESSION_SAMPLES


def _keeps_balance(old: Choices, new: Choices) -> bool:
    """Balancing that may have been the default is decided anew for another task, and ends where that would."""
    if old.class_shares == shares.AGREED and defaults.may_balance(old, old.facts.f):
        return "task" not in new.given and defaults.may_balance(new, old.facts.f)
    return True


def _keeps_shares(old: Choices, new: Choices) -> bool:
    """Agreed shares are a default, which follows the data and the recipe."""
    same_classes = old.class_shares == shares.EQUAL or not new.given & _OTHER_CLASSES
    return new.balance and old.class_shares != shares.AGREED and same_classes


_OWN_GRADIENTS = Need(
    "cox",
    lambda c: c.facts.schema is None or c.facts.schema.loss != "cox",
    "Cox's loss compares patients with each other, so one row changes the gradients of all, and clipping cannot bound "
    "its influence",
    ("model the events by --exposure in place of --time, which assumes a constant hazard",),
)


def _may_be_linear_table(c: Choices) -> bool:
    """A draft of tables is checked once before its schema is known. A loop is refused for the task, not for this."""
    if c.facts.schema is None:
        return c.facts.source in ("table", None) if c.facts.new else c.facts.loop
    return is_linear_table(c.facts.schema)


def _without(name: str) -> Need:
    """Returns the condition that an option of gradient descent is not in use. Every genesis states a schedule."""
    flag = "--" + name.replace("_", "-")
    return Need(
        "gradient-descent",
        lambda c: not defaults.asks_for_descent(c, name) or not (c.facts.new or name in defaults.BARRING_NEWTON),
        f"{flag} is an option of gradient descent",
        (f"leave {flag} out",),
    )


def _rises(name: str, symbol: str, code: str) -> Weakening:
    return Weakening(
        code,
        lambda old, new: old[name] and new[name] and new[name] > old[name],
        f"{symbol} rises from {{old.{name}:g}} to {{new.{name}:g}}",
    )


class TrainingFields(GenesisTable):
    task: Annotated[
        str,
        Field(pattern=r"^[^:]+$"),
        Setting(
            "Task to learn; see `p2pnode list tasks`. Or your code as FILE.py:NAME or MODULE:NAME, of which a genesis "
            "has only the name.",
            Panel.USUAL,
            needs=(
                NO_SCRIPT,
                NO_TABLES,
                Need(
                    "samples",
                    lambda c: _regression_has(c, 1),
                    f"it has {REGRESSION_SAMPLES} samples, too few for {{c.facts.members}} members",
                ),
            ),
            inherit=never,
            simulated=True,
            planned=True,
        ),
    ] = Field("digits", description="choose one that `p2pnode list tasks` names, or the name of your own")

    alpha: Annotated[
        Annotated[float, Field(gt=0, le=1e6)] | None,
        Setting(
            "Dirichlet split: the smaller, the fewer labels a node has. Default: i.i.d.",
            Panel.USUAL,
            example=5.0,
            needs=(
                Need(
                    NO_SCRIPT.code, lambda c: NO_SCRIPT.holds(c) or c.facts.shards, NO_SCRIPT.cause, NO_SCRIPT.remedies
                ),
                NO_TABLES,
                Need("labels", lambda c: not (c.facts.new and c.task == "regression"), "{c.task} has no labels"),
                Need("split", lambda c: c.facts.splits, "{c.task} gives each node its own samples, and splits none"),
            ),
            simulated=True,
        ),
    ] = None

    steps: Annotated[
        int,
        Field(ge=1, le=10**9),
        Setting(
            "Rounds of the network, each of --local-steps gradient steps; default: the task's. With --newton, the "
            "most rounds.",
            Panel.USUAL,
            example=7,
            default=defaults.steps,
            scheduled=True,
            simulated=True,
            planned=True,
        ),
    ]

    setting: Annotated[
        script_settings.Values | None,
        Setting(
            "A value that each site's script reads by p2pnode.setting, such as lr=0.03; repeat it for more. Default: "
            "that of your script.",
            Panel.TRAINING,
            example={"lr": 0.02},
            metavar="NAME=VALUE",
            parse=script_settings.parse,
            is_list=True,
            needs=(Need("script", lambda c: not c.facts.new or c.facts.source == "script", "only a script reads it"),),
            inherit=never,  # `next propose` keeps them name by name.
            planned=True,
        ),
    ] = Field(None, description=script_settings.REMEDY)

    local_batch: Annotated[
        int,
        Field(ge=1, le=2**20),
        Setting(
            "Samples in each gradient step of a node; default: the task's.",
            Panel.TRAINING,
            example=8,
            needs=(
                NO_SCRIPT_SCHEDULE,
                Need(
                    "samples",
                    lambda c: c.local_batch == 1 or _regression_has(c, c.local_batch),
                    f"the members of {{c.task}} share {REGRESSION_SAMPLES} samples, so none has as many",
                ),
            ),
            scheduled=True,
            simulated=True,
            planned=True,
        ),
    ]

    momentum: Annotated[
        float,
        Field(ge=0, lt=1),
        Setting(
            "Polyak's β in m ← βm + (1−β)g; default: the task's.",
            Panel.USUAL,
            example=0.5,
            needs=(NO_SCRIPT_SCHEDULE, NO_OWN_OPTIMISER),
            scheduled=True,
            off_at_zero=True,
            simulated=True,
            planned=True,
        ),
    ]

    lr: Annotated[
        float,
        Field(gt=0),
        Setting(
            "The first learning rate, as of `torch.optim.SGD`; default: the task's.",
            Panel.TRAINING,
            example=0.02,
            needs=(NO_SCRIPT_SCHEDULE, NO_OWN_OPTIMISER),
            scheduled=True,
            simulated=True,
        ),
    ]

    lr_decay_every: Annotated[
        int,
        Field(ge=0),
        Setting(
            "Steps after which the learning rate is divided by 2, 3, …; 0: never.",
            Panel.TRAINING,
            example=2,
            needs=(NO_SCRIPT_SCHEDULE, NO_OWN_OPTIMISER),
            scheduled=True,
            off_at_zero=True,
            simulated=True,
        ),
    ] = 0

    lr_cooldown: Annotated[
        float,
        Field(ge=0, le=1),
        Setting(
            "Last share of the run in which the learning rate falls linearly to zero. That averages out noise, as a "
            "mean of the last models does. Default: 0.5 in trimmed if the rate has no other schedule; else 0, unless "
            "--privacy chooses it.",
            Panel.TRAINING,
            example=1.0,
            metavar="SHARE",
            idle=0,
            needs=(NO_SCRIPT_SCHEDULE, NO_OWN_OPTIMISER),
            scheduled=True,
            off_at_zero=True,
            simulated=True,
        ),
    ] = 0.0

    clip: Annotated[
        Annotated[float, Field(gt=0)] | None,
        Setting(
            "Largest norm of a gradient; longer ones are scaled down. Default: none, but for a table's MLP or shared "
            "noise.",
            Panel.TRAINING,
            example=0.05,
            needs=(gradients("clip gradients"),),
            simulated=True,
        ),
    ] = None

    clip_samples: Annotated[
        Annotated[float, Field(gt=0)] | None,
        Setting(
            "Largest norm of each sample's gradient, before their mean, so that no sample and no poison moves a step "
            "far. Default: no limit. With --privacy it is 1, or follows a table's columns.",
            Panel.PRIVACY,
            example=0.5,
            needs=(gradients("clip the gradient of each sample"), NO_HESSIAN, _OWN_GRADIENTS),
            inherit=lambda old, new: new.privacy or not old.privacy or old.clip_samples != WITH_PRIVACY["clip_samples"],
            simulated=True,
        ),
    ] = None

    privacy: Annotated[
        Annotated[float, Field(gt=0, le=1000)] | None,
        Setting(
            "Differential privacy: how much a member's vectors may reveal about any of its samples, in this run and "
            "all earlier ones of its home. The defaults of steps, batch and rate follow it. Default: no limit.",
            Panel.PRIVACY,
            example=50.0,
            metavar="EPSILON",
            needs=(
                gradients("clip the gradient of each sample and add noise"),
                NO_HESSIAN,
                _OWN_GRADIENTS,
                Need(
                    "batches",
                    lambda c: not c.template.batch_grows,
                    "the batches of {c.recipe} grow, and reveal more with each step",
                    ("choose a --recipe with constant batches, as trimmed or monna",),
                ),
            ),
            weakens=(
                Weakening("noise", lambda old, new: old.privacy and not new.privacy, "updates no longer have noise"),
                _rises("privacy", "ε", "epsilon"),
            ),
            simulated=True,
            planned=True,
        ),
    ] = None

    delta: Annotated[
        Annotated[float, Field(gt=0, lt=1)] | None,
        Setting(
            "δ of --privacy: the probability with which they may reveal more; default: 1e-5.",
            Panel.PRIVACY,
            example=1e-7,
            needs=(Need("privacy", lambda c: c.privacy, "there is no privacy", ("add --privacy EPSILON",)),),
            inherit=lambda _, new: new.privacy,
            weakens=(_rises("delta", "δ", "delta"),),
            simulated=True,
            planned=True,
        ),
    ] = None

    noise_multiplier: Annotated[
        Annotated[float, Field(ge=MULTIPLIER_MIN, le=1e6)] | None,
        Setting(
            "σ of --shared-noise: the deviation of the noise that protects each sum, relative to --clip-samples. Each "
            "site draws as many samples as its budget then allows. Default: the least for a whole --local-batch.",
            Panel.PRIVACY,
            example=20.0,
            metavar="SIGMA",
            needs=(
                Need("shared", lambda c: c.shared_noise, "each site computes its own noise", ("add --shared-noise",)),
            ),
            inherit=never,
            simulated=True,
            planned=True,
        ),
    ] = None

    pad_batch: Annotated[
        bool,
        Setting(
            "With privacy, a site with fewer samples than `local_batch` takes all, and divides their noisy sum by "
            "`local_batch`. So it counts by its samples, and adds no more noise than a larger site. A new genesis has "
            "it if --privacy chose its defaults."
        ),
    ] = False

    average_samples: Annotated[
        Annotated[float, Field(gt=0)] | None,
        Setting(
            "Average samples of a node, to weight nodes by theirs: in consensus by weights, else by steps of up to "
            "twice the length. 0 counts all alike, as the default does except for unequal tables.",
            Panel.TRAINING,
            example=90.0,
            idle=0,
            needs=(
                OWN_STEPS,
                Need(
                    "privacy",
                    lambda c: not (c.rounds and c.privacy),
                    "in consensus each site states its exact number of samples, which --privacy does not hide",
                    ("leave --privacy out",),
                ),
                Need(
                    "rule",
                    lambda c: (
                        not (c.rounds and c.rule and rules.find(c.rule).name.rpartition("+")[2] in COORDINATE_RULES)
                    ),
                    "{c.rule} counts all updates alike",
                    ("leave --rule out",),
                ),
                effect(
                    "newton", lambda c: not c.newton, "Newton's method counts each site by its rows, as far as f allows"
                ),
                effect(
                    "parts",
                    lambda c: not (c.rounds and c.facts.shards and c.facts.source == "task" and c.facts.splits),
                    "the nodes of this testnet get equal parts of the data",
                ),
            ),
            default=defaults.average_samples,
        ),
    ] = None

    proximal: Annotated[
        Annotated[float, Field(gt=0)] | None,
        Setting(
            "FedProx's μ: how strongly local steps draw the model back to where they began; default: 0.",
            Panel.TRAINING,
            example=0.5,
            idle=0,
            needs=(
                gradients("add a term to gradients"),
                Need(
                    "local-steps",
                    lambda c: c.gradients > 1,
                    "it acts from the second local step on, but nodes of {c.recipe} take only one between exchanges",
                    ("choose more --local-steps",),
                ),
            ),
        ),
    ] = None

    balance: Annotated[
        bool,
        Setting(
            "Each site corrects its draws and its loss for its skew of labels, so attacks cost less. Default: on for a "
            "plain classification task in consensus with f ≥ 1, without masks and privacy.",
            Panel.DATA,
            example=True,
            idle=False,
            needs=(
                Need(
                    "privacy",
                    lambda c: not c.privacy,
                    "a site's draws and its loss would depend on its exact counts of labels, which the noise of "
                    "--privacy does not cover. Beside that noise, it would gain little",
                ),
                Need("script", lambda c: c.facts.balanced is not False, shares.NOT_IN_A_LOOP, (shares.IN_A_SCRIPT,)),
                Need("classes", _has_classes, "the target is a number or a time, not a class"),
            ),
            default=defaults.balance,
            on_by_default=True,
            inherit=_keeps_balance,
            prefers_rounds=True,
            simulated=True,
            planned=True,
        ),
    ] = False

    class_shares: Annotated[
        shares.ClassShares | None,
        Setting(
            "True shares of the classes for --balance, such as 0.98,0.02, or equal; then no site sends its counts. "
            "Default: agreed from the sites' counts in a new network of consensus; else those of the data at hand, or "
            "equal.",
            Panel.DATA,
            example=shares.EQUAL,
            parse=shares.parse,
            is_list=True,
            needs=(
                Need(
                    "balance",
                    lambda c: c.balance or (c.facts.source == "script" and c.facts.balanced is not False),
                    "there is no --balance, so the run would not use them",
                    ("add --balance",),
                ),
                Need(
                    "agreement",
                    lambda c: c.rounds or c.class_shares != shares.AGREED,
                    "nodes of {c.recipe} cannot agree on them",
                    (CONSENSUS, "state them, as in --class-shares 0.98,0.02"),
                ),
                Need(
                    "classes",
                    lambda c: isinstance(c.class_shares, str) or len(_classes(c)) in (0, len(c.class_shares)),
                    "the schema has another number of classes",
                    ("give one for each, in the order of the schema",),
                ),
            ),
            default=defaults.class_shares,
            inherit=_keeps_shares,
            weakens=(
                Weakening(
                    "labels",
                    lambda old, new: new.class_shares == shares.AGREED != old.class_shares,
                    "this site now shares its number of samples of each class",
                ),
            ),
        ),
    ] = Field(None, description=shares.REMEDY)

    balance_floor: Annotated[
        Annotated[float, Field(gt=0, le=1)] | None,
        Setting(
            "The least share of a class in a balanced site's loss, relative to a site with all classes; capped at "
            "classes/40. A low one resists colluders better, but separates classes slowly if no site has both. "
            "By default "
            f"{shares.FLOOR}; a new genesis of consensus with f ≥ 2 has {shares.FLOOR_AMONG_COLLUDERS}."
        ),
    ] = None

    newton: Annotated[
        bool | None,
        Setting(
            "Fit a table's linear model by Newton's method, until it converges, and compute the study's estimates. "
            "Default: on, unless you give --privacy, another --recipe or an option of gradient descent, such as --lr.",
            Panel.TABLES,
            example=True,
            idle=False,
            needs=(
                Need("table", _may_be_linear_table, "only the linear model of a table has such a fit"),
                rounds("its sums need one common model, and nodes of {c.recipe} have none"),
                Need(
                    "privacy",
                    lambda c: not c.privacy,
                    "the noise of --privacy covers neither the sites' information matrices nor the estimates",
                    ("leave --privacy out",),
                ),
                Need(
                    "size",
                    lambda c: not is_linear_table(c.facts.schema) or defaults.fits_newton(c),
                    f"the model has more than {COEFFICIENTS_MAX:,} coefficients",
                    (NARROWER,),
                ),
                Need(
                    "steps",
                    defaults.has_rounds_for_newton,
                    f"under masks, its first step takes {MASKED_ROUNDS_MIN} rounds",
                    ("leave --steps out",),
                ),
                *map(_without, defaults.OF_GRADIENT_DESCENT),
            ),
            on_by_default=True,
            inherit=never,
            weakens=(
                Weakening(
                    "matrices",
                    lambda old, new: new.newton and not old.newton,
                    "this site now sends information matrices of its rows",
                ),
            ),
        ),
    ] = None

    common_epoch: Annotated[
        bool,
        Setting(
            "Sites whose schedule counts epochs state the steps of their own epoch, and all count by a robust mean of "
            "these. A new genesis has it for a task of your own, unless updates are masked or private.",
            needs=(
                Need(
                    "sizes",
                    lambda c: not (c.privacy or c.secure_aggregation),
                    "each site would state its size, without noise or a mask",
                ),
            ),
        ),
    ] = False

    loop_rounds: Annotated[
        Annotated[int, Field(ge=1, le=10**9)] | None,
        Setting(
            "The rounds that the creator's script needed. While `steps` equals it, each site spreads the steps that "
            "its own script plans over the rounds. By default all sites take the same number of local steps. Only a "
            "new genesis of consensus has it: the other recipes would leave out a site whose steps take longer."
        ),
    ] = None
