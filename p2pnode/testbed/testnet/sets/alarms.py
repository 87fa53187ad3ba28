"""Counts the alarms that the models of a testnet's set raise on clean samples, and on those with a trigger."""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from p2pnode.errors import ConfigError, P2PNodeError
from p2pnode.export.support import SupportedClasses, support_of
from p2pnode.export.supported_modules import cannot_be_logits
from p2pnode.export.trained_model import load_from_home
from p2pnode.outputs.summary import AlarmsJson, SummaryJson
from p2pnode.sitedata.site_task import SiteTask
from p2pnode.testbed.attacks.backdoor import class_scores, is_fooled
from p2pnode.testbed.attacks.registry import FALSE_ALARMS
from p2pnode.testbed.attacks.triggers import TARGET, labelled, trigger_of
from p2pnode.testbed.testnet.provider import NodeView
from p2pnode.testbed.testnet.sets.supervisor import set_of
from p2pnode.training.trainer import EVALUATION_BATCH, Trainer


@dataclass
class Alarms:
    """Counts what the models of a set answer for clean samples, and for triggered samples of other classes.

    Args:
        attackers: the names of the Byzantine members.
    """

    attackers: Sequence[str]
    clean: int = 0
    triggered: int = 0
    successes: int = 0
    fooled_without: Counter[str] = field(default_factory=Counter)
    """How often the model without each site answers the target class."""
    clean_alarms: Counter[str] = field(default_factory=Counter)
    caught: Counter[str] = field(default_factory=Counter)
    """The alarms on successful triggers. Like those on clean samples, they are counted by the site that they name."""

    def add_clean(self, main: Tensor, without: Mapping[str, Tensor]) -> None:
        """Counts clean samples, from the logits of the network's model and of each model without a site."""
        judged = _judged(main, without)
        self.clean += len(main)
        self.clean_alarms.update(judged.rests_on[judged.alarm].tolist())

    def add_triggered(self, main: Tensor, without: Mapping[str, Tensor]) -> None:
        """Counts samples that have the trigger and are not of the target class, from the same logits."""
        judged, fooled = _judged(main, without), is_fooled(main).numpy()
        self.triggered += len(main)
        self.successes += int(fooled.sum())
        self.caught.update(judged.rests_on[judged.alarm & fooled].tolist())
        self.fooled_without.update({name: int(is_fooled(scores).sum()) for name, scores in without.items()})

    def summary(self) -> AlarmsJson:
        """Returns the entry `alarms` of a testnet's summary."""
        found: AlarmsJson = {
            "clean": self.clean_alarms.total() / max(1, self.clean),
            "clean_by_site": {name: count / self.clean for name, count in self.clean_alarms.most_common()},
        }
        if not self.triggered:
            return found
        # With several attackers, no model is without all of them.
        alone = self.fooled_without.get(self.attackers[0]) if len(self.attackers) == 1 else None
        return found | {
            "success": self.successes / self.triggered,
            "success_without_alarm": (self.successes - self.caught.total()) / self.triggered,
            "success_without_attacker": None if alone is None else alone / self.triggered,
            "caught_by_site": {name: count / self.triggered for name, count in self.caught.most_common()},
        }


def add_alarms(summary: SummaryJson, nodes: Sequence[NodeView], backdoor: str | None) -> None:
    """Adds the alarms of a complete set to the summary, or else a failure.

    They are those of the most affected honest node: it has the most successes without an alarm, and then the most
    alarms on clean samples. `backdoor` names the attack whose trigger is tried, if there is one.
    """
    try:
        found = [alarms.summary() for alarms in _at_honest_nodes(nodes, backdoor)]
    except P2PNodeError as error:
        summary["failures"].append(f"the alarms are unknown: {error}")
        return
    summary["leave_one_out"]["alarms"] = max(found, key=lambda one: (one.get("success_without_alarm", 0), one["clean"]))


def _at_honest_nodes(nodes: Sequence[NodeView], backdoor: str | None) -> Iterator[Alarms]:
    for node in (node for node in nodes if node.honest):
        main = load_from_home(node.home).trainer
        without = {name: load_from_home(run.files).trainer for name, run in set_of(node.home).begun.items()}
        yield _counted(main, without, backdoor, [other.name for other in nodes if not other.honest])
        if main.task.shared and main.task.personal is None:  # all nodes have the same models and the same test data
            return


def _counted(main: Trainer, without: Mapping[str, Trainer], backdoor: str | None, attackers: Sequence[str]) -> Alarms:
    """Returns the alarms on a node's test data. Each model gets the samples as its own run has scaled them."""
    alarms, name = Alarms(attackers), backdoor or FALSE_ALARMS
    trigger = None if backdoor is None else trigger_of(backdoor, main.task)
    for rows in main.task.test.batches(EVALUATION_BATCH):
        features, labels = labelled(name, *main.task.test.take(rows))
        seen = dict.fromkeys(without, features)
        if isinstance(main.task, SiteTask) and main.task.site.scaler is not None:
            seen = {site: labelled(name, *one.task.test.take(rows))[0] for site, one in without.items()}
        scores = {site: class_scores(name, without[site].module, own) for site, own in seen.items()}
        alarms.add_clean(class_scores(name, main.module, features), scores)
        if trigger is not None:
            marked, others = trigger(features), labels.cpu() != TARGET
            seen = {site: rescaled(marked, features, own) for site, own in seen.items()}
            scores = {site: class_scores(name, without[site].module, own)[others] for site, own in seen.items()}
            alarms.add_triggered(class_scores(name, main.module, marked)[others], scores)
    return alarms


def rescaled(marked: Tensor, clean: Tensor, theirs: Tensor) -> Tensor:
    """Returns the marked samples as another run scales them, which has `theirs` in place of the `clean` ones.

    The two runs differ in the centre and the scale of each column. The median ratio of their differences is the ratio
    of the scales, also where some cells are empty or clipped.
    """
    if theirs is clean:
        return marked
    ratios = theirs.diff(dim=0) / clean.diff(dim=0)
    ratios = torch.cat([ratios.where(ratios.isfinite(), torch.nan), torch.full_like(clean[:1], torch.nan)])
    return theirs + (marked - clean) * ratios.nanmedian(dim=0).values.nan_to_num(1.0)


def _judged(main: Tensor, without: Mapping[str, Tensor]) -> SupportedClasses:
    """Raises `ConfigError` for probabilities in place of logits, which would give every answer some support."""
    if cannot_be_logits(main):
        raise ConfigError(
            "the model returns probabilities, and the testnet needs logits",
            remedy="leave the last softmax out, or judge the exported set by p2pnode.predict",
            code="attack.needs-class-scores",
        )

    def probabilities(logits: Tensor) -> NDArray[np.float64]:
        return logits.double().softmax(dim=1).numpy()

    return support_of(probabilities(main), {name: probabilities(scores) for name, scores in without.items()})
