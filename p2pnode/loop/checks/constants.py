"""Refuses training that changes a buffer or a frozen parameter, which the members neither exchange nor certify.

Personal weights may change. So may those that learn nothing from the data: a single integer, which counts or flags, and
the vectors of a spectral norm, which follow from the layer's weight.
"""

import json
import re
from itertools import accumulate

from p2pnode.errors import ConfigError
from p2pnode.loop.checks.check import Check
from p2pnode.training.parameters.weights import plain_name

_OF_SPECTRAL_NORM = re.compile(r".*\bparametrizations\.\w+\.\d+\._[uv]")


class ChangedConstants(Check):
    def require_whole_model(self) -> None:
        self.model.shards.reshard()  # A last validation may have left gathered weights in the place of the shards.
        self.changes.note_constants()
        unsaved = self.changes.moving_unsaved()
        if not (drifting := [name for name in (*self.changes.drifting, *unsaved) if not self.model.is_personal(name)]):
            return
        constants, entry = self.model.constants | unsaved, self.model.entry
        parameters = {plain_name(name): each for name, each in self.model.module.named_parameters()}
        trained = [
            name
            for name in drifting
            if name in constants and (constants[name].numel() > 1 or constants[name].is_floating_point())
            if not _OF_SPECTRAL_NORM.fullmatch(name)
            if not (name.endswith(("_u", "_v")) and f"{name[:-2]}_orig" in parameters)  # the older `spectral_norm`
        ]
        if not trained:
            return
        self.model.require_same_parameters()  # A cast changes the constants too, and has another remedy.
        exchanged = set(self.model.exchanged)
        shared = [name for name, each in parameters.items() if each in exchanged]
        parts = json.dumps(sorted({_largest_part(name, shared) for name in trained}))
        remedy = (
            f"make it a trainable parameter, or leave it unchanged. To keep it at each site, add {parts} to personal= "
            f"of {entry.name} at all sites"
        )
        if trained[0].endswith("running_mean"):
            remedy = f"call model.train() before {entry.start}, so that the members pool these statistics"
        raise ConfigError(
            f"model: training changes {trained[0]}, which the members do not exchange, so their model would lack it",
            remedy=remedy,
            code="model.hidden-state",
        )


def _largest_part(name: str, shared: list[str]) -> str:
    """Returns the outermost layer that holds this weight and none of the `shared` ones, or else the weight's name."""
    paths = accumulate(name.split("."), "{}.{}".format)
    return next(path for path in paths if not any(each.startswith(f"{path}.") for each in shared))
