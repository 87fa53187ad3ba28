"""A task with its site's checked data, which can tell whether joining was worth it."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, fields, replace

from torch import Tensor, nn

from p2pnode.config.genesis import Genesis
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import ConfigError
from p2pnode.outputs.comparison import ModelKind
from p2pnode.sitedata.evaluation.baseline import optimizer_steps, score, shortened, train_alone
from p2pnode.sitedata.evaluation.comparison import Comparison, Scores, compare_scores
from p2pnode.sitedata.evaluation.measures import Calibration
from p2pnode.sitedata.evaluation.roc import Roc, curves
from p2pnode.sitedata.site import SiteData
from p2pnode.training.extra_round import ExtraRound
from p2pnode.training.parameters.flat_model import copied
from p2pnode.training.tasks.task import Task

type Scorer = Callable[[ModelKind, nn.Module], Scores]
"""Scores a model on the site's test data, which are scaled for that model during the call."""


@dataclass(frozen=True, eq=False, kw_only=True)
class SiteTask(Task):
    """A task at one site.

    Attributes:
        rows: the site's part of the training set.
        opening: its part in the round before training, if the network has one.
        classes: their names, if known.
        untrained: a copy of the initial model, if the site also trains alone. `factory` may return the live one.
    """

    site: SiteData
    rows: Tensor
    opening: ExtraRound | None
    classes: tuple[str, ...] = ()
    untrained: nn.Module | None = None

    @classmethod
    def of(cls, task: Task, site: SiteData, rows: Tensor, classes: tuple[str, ...] = ()) -> SiteTask:
        parts = {field.name: getattr(task, field.name) for field in fields(Task)}
        return cls(**parts, opening=site.opening, site=site, rows=rows, classes=classes)

    @property
    def is_table(self) -> bool:
        return self.site.genesis.training.is_of_tables

    @property
    def has_held_out(self) -> bool:
        return self.test is not self.train

    def comparing(self, wanted: bool | None) -> SiteTask:
        """The same task, ready to train alone as well if that is wanted; by default on a table.

        Raises:
            ConfigError: if there are no test data.
        """
        if not (self.is_table if wanted is None else wanted):
            return self
        if self.test is self.train:
            raise ConfigError(
                "compare: on its training data, a site alone always looks good",
                remedy="give test=",
                code="compare.no-test-data",
            )
        return replace(self, untrained=copied(self.model(self.site.genesis.seed)))

    def tuned(self, joined: nn.Module, config: NodeConfig, stopped: Callable[[], bool]) -> tuple[nn.Module, int]:
        """Returns a copy of the joint model after a short training on the site's rows, and that training's steps."""
        genesis = shortened(self.genesis_at_home, compares=self.untrained is not None)
        task = replace(self, factory=lambda: copied(joined), persons=None)
        return train_alone(task, self.rows, genesis, config, stopped, averages=True), optimizer_steps(genesis)

    @property
    def genesis_at_home(self) -> Genesis:
        """The genesis by whose schedule the site descends along the gradient for its own models."""
        return self.site.genesis

    def compare(
        self, joined: nn.Module, config: NodeConfig, stopped: Callable[[], bool], scored: Scorer
    ) -> Comparison | None:
        """Train alone, and compare; None if that is not wanted, or was stopped.

        Raises:
            TrainingError, ConfigError: if a model diverged.
        """
        genesis, untrained = self.site.genesis, self.untrained
        if untrained is None:
            return None
        with self.site.scaled_as(self.site):
            alone = train_alone(replace(self, factory=lambda: copied(untrained)), self.rows, genesis, config, stopped)
            if stopped():
                return None
            scores = scored("alone", alone)
        return compare_scores(scores, scored("joint", joined), self.classes)

    def calibration(self, joined: nn.Module) -> tuple[Calibration | None, list[str]]:
        """Returns the final model's calibration on the site's test data, and advice on it. Only a table has one."""
        return None, []

    def roc(self, joined: nn.Module) -> tuple[Roc, ...]:
        """Returns the final model's ROC curves on the site's test data. Only a table with classes has any."""
        return curves(self.score(joined), self.classes) if self.is_table and self.classes else ()

    def table_scores(self, module: nn.Module, limit: int | None) -> Scores | None:
        """On the test rows that an evaluation with this limit takes. Only a table has them."""
        return None

    def score(self, module: nn.Module) -> Scores:
        """On the site's test data."""
        return score(module, self)


@contextmanager
def scaled_as(tasks: Sequence[SiteTask], those: Sequence[SiteTask]) -> Iterator[None]:
    """Inside, the data of all these tasks have the statistics of those sites; see `SiteData.scaled_as`."""
    with ExitStack() as stack:
        for task in tasks:
            stack.enter_context(task.site.scaled_as(*(other.site for other in those)))
        yield
