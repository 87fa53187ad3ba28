"""Decentralized machine learning that tolerates Byzantine nodes.

`attach` runs a node beside your own training loop; `shard` splits its data in a testnet, and `balance`
corrects it for skewed labels. `setting` gives that loop a value that all sites share.
`fit` and `fit_async` train your own model with the peers of a home. `task` defines a task for the command line.
`predict` gives an exported model's answers with their support. `Aggregator` is the robust rule without a node.
`goodhart` tells whether a measure still stands for its goal, and `compare` whether joining was worth it.
Torch is imported on first use.
"""

import sys
from importlib import import_module
from typing import TYPE_CHECKING, Any

from p2pnode.system import start_directory as _start_directory  # noqa: F401  before the program changes its directory
from p2pnode.version import __version__

if TYPE_CHECKING:
    from p2pnode.aggregator import Aggregator as Aggregator
    from p2pnode.api import Fitted as Fitted
    from p2pnode.api import fit as fit
    from p2pnode.api import fit_async as fit_async
    from p2pnode.export.prediction import predict as predict
    from p2pnode.export.support import SupportedClasses as SupportedClasses
    from p2pnode.export.support import SupportedNumbers as SupportedNumbers
    from p2pnode.loop.attachment import Network as Network
    from p2pnode.loop.attachment import attach as attach
    from p2pnode.loop.balancing import balance as balance
    from p2pnode.loop.shards import shard as shard
    from p2pnode.loop.shared_settings import setting as setting
    from p2pnode.monitoring.goodhart import goodhart as goodhart
    from p2pnode.node.runtime.early_stopping import EarlyStopping as EarlyStopping
    from p2pnode.node.steps.step_worker import Step as Step
    from p2pnode.sitedata.evaluation.comparison import compare as compare
    from p2pnode.training.tasks.user_task import task as task

if sys.platform == "win32":
    raise ImportError(
        "p2pnode does not run on Windows: it needs the file locks, signals and event loop of Linux or macOS. "
        "Remedy: install it in WSL 2, or run its container"
    )

_EXPORTS = {
    "Aggregator": "p2pnode.aggregator",
    "EarlyStopping": "p2pnode.node.runtime.early_stopping",
    "Fitted": "p2pnode.api",
    "Network": "p2pnode.loop.attachment",
    "Step": "p2pnode.node.steps.step_worker",
    "SupportedClasses": "p2pnode.export.support",
    "SupportedNumbers": "p2pnode.export.support",
    "attach": "p2pnode.loop.attachment",
    "balance": "p2pnode.loop.balancing",
    "compare": "p2pnode.sitedata.evaluation.comparison",
    "fit": "p2pnode.api",
    "fit_async": "p2pnode.api",
    "goodhart": "p2pnode.monitoring.goodhart",
    "predict": "p2pnode.export.prediction",
    "setting": "p2pnode.loop.shared_settings",
    "shard": "p2pnode.loop.shards",
    "task": "p2pnode.training.tasks.user_task",
}

__all__ = [
    "Aggregator",
    "EarlyStopping",
    "Fitted",
    "Network",
    "Step",
    "SupportedClasses",
    "SupportedNumbers",
    "__version__",
    "attach",
    "balance",
    "compare",
    "fit",
    "fit_async",
    "goodhart",
    "predict",
    "setting",
    "shard",
    "task",
]


def __getattr__(name: str) -> Any:  # noqa: ANN401
    if name in _EXPORTS:
        return getattr(import_module(_EXPORTS[name]), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__() -> list[str]:
    return __all__
