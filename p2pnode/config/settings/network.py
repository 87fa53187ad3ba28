"""The settings at the top of a genesis, and the files from which a new one is made."""

from pathlib import Path
from typing import Annotated, Literal

from pydantic import Field

from p2pnode.config import scoring
from p2pnode.config.settings import Harmless, Settings, defaults
from p2pnode.config.settings.declaration import Choices, Need, Panel, Setting, Weakening, never, with_recipe
from p2pnode.config.settings.genesis_table import GenesisTable
from p2pnode.config.settings.needs import NO_SCRIPT, NO_TABLES, SCORED_MODEL, effect, has_circles, rounds
from p2pnode.extensions.user_code import is_code_reference
from p2pnode.protocols.committee import MEMBERS_MAX, agreement_members_min
from p2pnode.protocols.rounds.plan import ROUND_MEMBERS_MAX

_LOWER_F = "the network tolerates {new.f} Byzantine members, and no longer {old.f}. More can steer the model"

TASKS_WITHOUT_FILES = ("digits", "regression")


def _keeps_interval(old: Choices, new: Choices) -> bool:
    """A default interval follows the next experiment's steps and privacy."""
    usual = scoring.is_default_interval(old.score_every, old.steps, keep_best=old.keep_best)
    return with_recipe(old, new) and not usual and not (old.score_every and new.privacy)


_SCORES = (
    SCORED_MODEL,
    Need(
        "privacy",
        lambda c: not c.privacy or (c.score_every is not None and not c.facts.new),
        "it needs the sites' scores, which the noise of --privacy does not cover",
        ("leave --privacy out",),
    ),
    Need(
        "scores",
        lambda c: c.score_every or (c.score_every is None and c.facts.new),
        "it needs the sites' scores",
        ("choose --score-every 1 or more",),
    ),
)


def _keeps_rollback(old: Choices, new: Choices) -> bool:
    """Only a choice against the default is inherited, since the default follows the scores."""
    return with_recipe(old, new) and not old.rollback and defaults.rolls_back_by_default(old)


def _keeps_certify(old: Choices, new: Choices) -> bool:
    """Rounds certify their model anyway. Another task or recipe may need the default that the present one has not."""
    if old.certify:
        return with_recipe(old, new) or new.recipe != "consensus"
    return with_recipe(old, new) and "task" not in new.given


class NetworkFields(GenesisTable):
    version: Annotated[
        Literal[1, 2],
        Setting("Of this format. A new genesis has 2."),
        Harmless("it only limits the settings that the genesis can have"),
    ] = Field(1, description="make the genesis with this version of p2pnode")

    seed: Annotated[
        int,
        Field(ge=0, lt=2**63),
        Setting(
            "Seed of the initial model, data split and batches. A script seeds its own model and batches.",
            Panel.TRAINING,
            example=1,
        ),
    ] = 0

    f: Annotated[
        int,
        Field(ge=0, lt=MEMBERS_MAX),
        Setting(
            "How many members may be Byzantine or offline.",
            weakens=(
                Weakening(
                    "f",
                    lambda old, new: new.f < old.f and not new.secure_aggregation,
                    _LOWER_F,
                ),
                Weakening(
                    "f",
                    lambda old, new: new.f < old.f and new.secure_aggregation,
                    f"{_LOWER_F}, and read this site's updates in spite of the masks",
                ),
            ),
        ),
    ]

    vectors: Annotated[
        Literal["tls", "plain"],
        Setting(
            "How vectors are sent: tls, or plain for trusted networks. Messages always travel under TLS.",
            Panel.LINKS,
            example="plain",
            needs=(
                Need(
                    "relay",
                    lambda c: c.facts.relayed is None,
                    "the relay of {c.facts.relayed} could read them",
                    ("use no relays",),
                ),
            ),
            weakens=(
                Weakening(
                    "encryption",
                    lambda old, new: new.vectors == "plain" != old.vectors,
                    "updates are no longer encrypted between the members",
                ),
            ),
            planned=True,
        ),
    ] = Field("tls", description="choose tls, or plain where nobody but the members can listen to the network")

    expel: Annotated[
        bool,
        Setting(
            "Remove a node about 16 steps after it is proven to equivocate. Its owner is not asked.",
            Panel.DEFENCE,
            example=True,
            needs=(
                effect(
                    "proofs",
                    lambda c: (c.broadcast or c.template.broadcast) != "plain",
                    "a plain broadcast proves no equivocation",
                    "choose --broadcast signed-echo",
                ),
                effect("circles", lambda c: not has_circles(c), "a network with circles cannot change its members"),
            ),
        ),
    ] = False

    certify: Annotated[
        bool,
        Setting(
            "End with one signed model in any recipe, as consensus always does. Default: false, unless trimmed trains "
            "a model with BatchNorm, whose statistics the members then pool.",
            Panel.DEFENCE,
            example=True,
            idle=False,
            needs=(
                Need(
                    "members",
                    lambda c: (
                        c.facts.members is None
                        or agreement_members_min(c.facts.f) <= c.facts.members <= ROUND_MEMBERS_MAX
                    ),
                    f"agreeing on one model needs from 3f+1 to {ROUND_MEMBERS_MAX} members, and there are "
                    "{c.facts.members} with f = {c.facts.f}",
                    ("change f or the members",),
                ),
                effect("consensus", lambda c: not c.rounds, "consensus always ends with one signed model"),
            ),
            default=defaults.certify,
            on_by_default=True,
            inherit=_keeps_certify,
            planned=True,
        ),
    ] = False

    score_every: Annotated[
        Annotated[int, Field(ge=0, le=10**9)] | None,
        Setting(
            "How often sites share scores of the common model; 0: never. Default of a new network: ten times, twenty "
            "with --keep-best, at least every 100 rounds, and never with --privacy.",
            Panel.SCORES,
            example=2,
            metavar="ROUNDS",
            idle=0,
            needs=(
                SCORED_MODEL,
                Need(
                    "privacy",
                    lambda c: not (c.privacy and c.facts.new),
                    "the noise of --privacy does not cover the sites' scores",
                    ("leave --privacy out",),
                ),
            ),
            off_at_zero=True,
            inherit=_keeps_interval,
            weakens=(
                Weakening(
                    "scores",
                    lambda old, new: new.score_every and not old.score_every,
                    "this site now shares its scores of the common model",
                ),
            ),
        ),
    ] = None

    keep_best: Annotated[
        bool,
        Setting(
            "Certify the model of the best round, not of the last.",
            Panel.USUAL,
            example=True,
            needs=_SCORES,
            inherit=with_recipe,
            simulated=True,
            planned=True,
        ),
    ] = False

    rollback: Annotated[
        bool,
        Setting(
            "Certify the best round's model if most sites find the last one much worse. Default: true in consensus, if "
            "the sites share scores.",
            Panel.SCORES,
            example=True,
            idle=False,
            needs=(*_SCORES, effect("best", lambda c: not c.keep_best, "--keep-best certifies the best round anyway")),
            default=defaults.rollback,
            on_by_default=True,
            inherit=_keeps_rollback,
            planned=True,
        ),
    ] = False

    stop_after: Annotated[
        Annotated[int, Field(ge=1, le=10**9)] | None,
        Setting(
            "End after so many scores without a better one; keeps the best.",
            Panel.SCORES,
            example=2,
            metavar="SCORES",
            needs=(
                *_SCORES,
                Need(
                    "best", lambda c: c.keep_best or c.facts.new, "it counts from the best round", ("add --keep-best",)
                ),
            ),
            inherit=lambda old, new: with_recipe(old, new) and new.keep_best,
        ),
    ] = None

    leave_one_out: Annotated[
        bool,
        Setting(
            "After the main run, train once more without each site. These models show backdoors, and how the model "
            "does at a site that did not train it.",
            Panel.DEFENCE,
            example=True,
            needs=(
                rounds("a site that is left out must still vote on a common model, and nodes of {c.recipe} have none"),
                Need(
                    "masks",
                    lambda c: not c.secure_aggregation,
                    "two sums that differ by one site reveal that site's update, so these runs would undo the masks",
                    ("leave --secure-aggregation out",),
                ),
                Need(
                    "privacy",
                    lambda c: not c.privacy,
                    "each of these runs would spend the privacy budget again",
                    ("leave --privacy out",),
                ),
                Need("members", lambda c: c.facts.members != 1, "without its only site, nobody would train"),
            ),
            inherit=with_recipe,
        ),
    ] = False


class Files(Settings):
    """Options of a new network that its genesis does not keep."""

    data_dir: Annotated[
        Path | None,
        Setting(
            "Folder with the task's data files.",
            Panel.DATA,
            needs=(
                NO_SCRIPT,
                NO_TABLES,
                effect("files", lambda c: c.task not in TASKS_WITHOUT_FILES, "{c.task} reads no files"),
            ),
            inherit=never,
            simulated=True,
            planned=True,
        ),
    ] = None

    site_samples: Annotated[
        Annotated[int, Field(ge=1, le=10**12)] | None,
        Setting(
            "Training samples of a usual site, for the defaults of --privacy; default: those of the data at hand.",
            Panel.PRIVACY,
            example=900,
            metavar="N",
            needs=(Need("privacy", lambda c: c.privacy, "there is no privacy", ("add --privacy EPSILON",)),),
            inherit=never,
            planned=True,
        ),
    ] = None

    start: Annotated[
        Path | None,
        Setting(
            "Initial weights, a safetensors file; default: random. For tables, a file from `p2pnode export`.",
            Panel.TRAINING,
            needs=(
                Need(
                    "newton",
                    lambda c: not c.newton,
                    "Newton's method ends at the estimate of these tables, so only the file's schema and scales remain",
                    ("add --no-newton to fine-tune its weights",),
                    "note",
                ),
            ),
            inherit=never,
        ),
    ] = None

    public_weights: Annotated[
        bool,
        Setting(
            "Every site loads the same pretrained model of transformers, so its weights need not travel.",
            Panel.TRAINING,
            example=True,
            needs=(
                Need(
                    "code",
                    lambda c: c.facts.source == "script" or is_code_reference(c.task),
                    "only your own script or task loads a pretrained model",
                ),
            ),
            inherit=never,
        ),
    ] = False
