"""Options that several commands share, and how their values are parsed."""

from collections.abc import Iterable
from pathlib import Path
from typing import Annotated, TypeVar

import typer

from p2pnode.aggregation import RULES
from p2pnode.config.consensus import CODECS, GROWN_PATIENCE_S, MOMENTUM_STEPS_MIN, PATIENCE_S, Consensus
from p2pnode.config.passphrase import VARIABLE
from p2pnode.config.recipe import BROADCASTS, WIRES
from p2pnode.config.recipe_templates import RECIPES
from p2pnode.config.relay_url import RelayUrl
from p2pnode.errors import ConfigError
from p2pnode.monitoring.tensorboard import require_tensorboard
from p2pnode.training.registry import TASKS

Choice = TypeVar("Choice", bound=str)


def _installed(folder: Path | None) -> Path | None:
    if folder is not None:
        require_tensorboard()
    return folder


# Settings of the genesis.
Recipe = Annotated[str, typer.Option(help=f"Protocol and aggregation of a step: {', '.join(RECIPES)}.")]
Rule = Annotated[
    str | None,
    typer.Option(help=f"Aggregation rule; default: the recipe's. One of {', '.join(RULES)}; or your FILE.py:NAME."),
]
Broadcast = Annotated[
    str | None, typer.Option(help=f"Broadcast protocol; default: the recipe's. One of {', '.join(BROADCASTS)}.")
]
SubRounds = Annotated[
    int | None, typer.Option(help="Sub-rounds per exchange; default: enough to halve the disagreement.")
]
LocalSteps = Annotated[
    int | None,
    typer.Option(help="Gradient steps in a round, between two exchanges; default: 10 in consensus, else mostly 1."),
]
Wire = Annotated[
    str | None,
    typer.Option(help=f"Number format of vectors in the asynchronous recipes: {', '.join(WIRES)}; default: float32."),
]
Staleness = Annotated[
    int | None, typer.Option(help="1: compute the next gradient while models are exchanged; default: 0, afterwards.")
]
Slices = Annotated[
    int | None, typer.Option(help="Parts of the model, of which a step exchanges one; default: 1, the whole model.")
]
Circle = Annotated[
    int | None, typer.Option(help="Nodes with which each node exchanges vectors; default: the recipe's, or all others.")
]
Patience = Annotated[
    float | None,
    typer.Option(
        help=f"Seconds that a round waits for slow nodes; default: {PATIENCE_S:g} in consensus, else 0. In consensus, "
        f"values from {PATIENCE_S:g} on grow with the length of a round, up to {GROWN_PATIENCE_S:g}."
    ),
]
Codec = Annotated[
    str | None,
    typer.Option(
        help=f"Encoding of updates in consensus: {', '.join(CODECS)}; default: {Consensus().codec}, and float32 for "
        "small models."
    ),
]
Overlap = Annotated[bool, typer.Option(help="In consensus, go on with the local steps while a round is exchanged.")]
OuterLr = Annotated[
    float | None,
    typer.Option(help=f"Rate of the outer step in consensus; default: {Consensus().outer_lr:g}; 1 without momentum."),
]
OuterMomentum = Annotated[
    float | None,
    typer.Option(
        help=f"Nesterov momentum of the outer step in consensus; default: {Consensus().outer_momentum:g}; "
        f"0 below {MOMENTUM_STEPS_MIN} local steps."
    ),
]
SecureAggregation = Annotated[
    bool,
    typer.Option(
        "--secure-aggregation",
        help="In consensus, mask the updates: members see only their sum, and each is proven to be within a bound. "
        "Needs 2f+3 members or more.",
    ),
]
Collusion = Annotated[
    int | None,
    typer.Option(
        help="t, the members that together still cannot read a masked update. Needs 2f+2t+1 members; "
        "default: f and at least 1, as far as the members allow."
    ),
]
Task = Annotated[
    str, typer.Option(help=f"Task to learn: {', '.join(TASKS)}; or your code, as FILE.py:NAME or MODULE:NAME.")
]
UserCode = Annotated[
    str | None, typer.Option("--task", help="Your code of the genesis' task: FILE.py:NAME or MODULE:NAME.")
]
DataDir = Annotated[Path | None, typer.Option(help="Folder with the task's data files.")]
Alpha = Annotated[
    float | None, typer.Option(help="Dirichlet concentration of each node's labels; default: i.i.d. data.")
]
Steps = Annotated[
    int | None,
    typer.Option(help="Rounds of the network, each of --local-steps gradient steps; default: the task's."),
]
LocalBatch = Annotated[int | None, typer.Option(help="Samples in each gradient step of a node; default: the task's.")]
Momentum = Annotated[float | None, typer.Option(help="β in m ← βm + (1−β)g; default: the task's.")]
Lr = Annotated[float | None, typer.Option(help="Learning rate; default: the task's.")]
LrDecayEvery = Annotated[
    int | None, typer.Option(help="Steps after which the learning rate is divided by 2, 3, …; 0: never.")
]
Clip = Annotated[float | None, typer.Option(help="Largest norm of a gradient; default: no limit.")]
ClipSamples = Annotated[
    float | None, typer.Option(help="Largest norm of each sample's gradient, before their mean; default: no limit.")
]
Privacy = Annotated[
    float | None,
    typer.Option(metavar="EPSILON", help="Differential privacy of each sample, for the whole run; default: none."),
]
Delta = Annotated[float | None, typer.Option(help="δ of --privacy; default: 1e-5.")]
Expel = Annotated[bool, typer.Option("--expel", help="Remove a node as soon as it is proven to equivocate.")]
Certify = Annotated[
    bool, typer.Option("--certify", help="End with one signed model in any recipe, as consensus always does.")
]
ScoreEvery = Annotated[
    int | None,
    typer.Option(
        metavar="ROUNDS",
        help="How often sites share scores of the common model; 0: never. Default: ten times, with --privacy never.",
    ),
]
KeepBest = Annotated[bool, typer.Option("--keep-best", help="Certify the model of the best round, not of the last.")]
StopAfter = Annotated[
    int | None, typer.Option(metavar="SCORES", help="End after so many scores without a better one; keeps the best.")
]
Vectors = Annotated[str, typer.Option(help="How vectors are sent: tls, or plain for trusted networks.")]

AsJson = Annotated[bool, typer.Option("--json", help="Print JSON.")]
TensorboardDir = Annotated[
    Path | None, typer.Option(help="Write loss and accuracy to this folder for TensorBoard.", callback=_installed)
]
PassphraseFile = Annotated[
    Path | None, typer.Option(help=f"File with the key's passphrase; default: the variable {VARIABLE}, or a prompt.")
]
HomeFolder = Annotated[Path, typer.Argument(help="The node's home folder.")]


def one_of(option: str, value: str, choices: Iterable[Choice]) -> Choice:
    """The choice with this name.

    Raises:
        ConfigError: if there is none.
    """
    for choice in choices:
        if choice == value:
            return choice
    raise ConfigError(f"--{option} {value}: no such choice. Remedy: choose one of {', '.join(choices)}")


def relay_urls(given: Iterable[str] | None) -> tuple[str, ...]:
    """The values of `--relay`, each once and in its usual spelling.

    Raises:
        ConfigError: if one is no relay's URL. The error does not repeat its secret.
    """
    try:
        return tuple(dict.fromkeys(RelayUrl.parse(text.strip()).text for text in given or ()))
    except ValueError as error:
        raise ConfigError(f"--relay: {error}. Remedy: copy the whole URL that `p2pnode relay` prints") from None


def names(text: str) -> tuple[str, ...]:
    """Split a comma-separated list."""
    return tuple(name.strip() for name in text.split(","))
