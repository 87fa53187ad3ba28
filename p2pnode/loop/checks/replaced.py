"""Reports that the script trains a new model, as a framework's `fit` may, which the members do not get."""

import gc

from torch import nn
from torch.optim import Optimizer

from p2pnode.errors import ConfigError
from p2pnode.extensions.user_code import script_line
from p2pnode.findings import Finding
from p2pnode.loop.checks.check import Check
from p2pnode.loop.steps import held


class ReplacedModel(Check):
    """A second model may be a teacher or a partner. It is surely a replacement if the first optimizer is gone."""

    _steps = 0

    def other_step(self, optimizer: Optimizer) -> None:
        if self._steps > 1:
            return
        own, others = list(nn.Module.parameters(self.model.module)), list(held(optimizer))
        shapes = [sorted(each.shape for each in part if each.requires_grad) for part in (own, others)]
        if not set(own).isdisjoint(others):
            self._steps = 2
            self.model.require_same_parameters()
        elif shapes[0] == shapes[1]:
            self._steps += 1
            text = f"{script_line()} trains a new model of the attached one's shape, and the members do not get it"
            remedy = self.model.entry.choose_model
            if self.attached is not None:
                gc.collect()  # a schedule and its optimizer keep each other alive
                if self.attached() is None:
                    raise ConfigError(text, remedy=remedy, code="attach.other-model-trains")
            if self._steps > 1 and not self.changes.changed:
                self.warn(Finding("attach.other-model-trains", "note", text, remedy))
