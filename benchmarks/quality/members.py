"""The members of a workload as `Sites` of the harness, and how an honest one can differ from its peers."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass

from torch import Tensor, nn

from benchmarks.quality.batch import Batch, fits_batch
from benchmarks.quality.training import Site
from benchmarks.quality.workloads import Workload
from p2pnode.protocols.header import PeerId
from p2pnode.testbed.harness.sites import Update
from p2pnode.training.gradient_weighting.observer import Observer
from p2pnode.training.parameters.flat_model import require_finite
from p2pnode.updates.payload import Claim


@dataclass(frozen=True, slots=True)
class Habits:
    """How a site differs from one that runs the workload's script in every round.

    Args:
        pace: It takes this share of a round's local steps.
        misses: Whether it sends no update in a round.
        samples: It states this number of samples, where the others state one.
        script: It changes the workload for this site, such as its optimizer.
    """

    pace: float = 1.0
    misses: Callable[[int], bool] = lambda step: False
    samples: int = 1
    script: Callable[[Workload], Workload] = lambda work: work


USUAL = Habits()


class Members:
    """Runs the scripts of the honest sites and of the attackers. Those that take every step form a `Batch` if they can.

    Args:
        honest: The honest sites, in the order of the members.
        attacking: All attackers train this one site together, if their attack needs one.
        always_attacks: That site trains in every round.
        reads_sizes: The honest updates come with their gradient sizes.
    """

    def __init__(
        self,
        honest: Mapping[Site, Habits],
        attacking: Site | None,
        local_steps: int,
        *,
        always_attacks: bool,
        reads_sizes: bool,
    ) -> None:
        self.sites, self._habits, self._attacking = list(honest), honest, attacking
        self._local_steps, self._reads_sizes = local_steps, reads_sizes
        self.honest: Sequence[PeerId] = [PeerId(index) for index in range(len(honest))]
        self.module = self.sites[0].model
        self.exchanged: Sequence[nn.Parameter] = self.sites[0].weights
        steady = [site for site, habits in honest.items() if (habits.pace, habits.misses) == (1, USUAL.misses)]
        steady += [attacking] if attacking and always_attacks else []
        self._batch: Batch | None = None
        usual = self.sites[len(honest) // 2].work  # An unusual site is the first or the last.
        if fitting := [site for site in steady if fits_batch(site, usual)]:
            with suppress(RuntimeError):
                self._batch = Batch(fitting)
        self._batched = fitting if self._batch else []
        self._observers = {site: _observer(site) for site in honest if reads_sizes and site not in self._batched}

    def models(self, step: int, starts: Mapping[PeerId, Tensor]) -> dict[PeerId, Tensor]:
        sites = {one: site for one in starts if not self._habits.get(site := self._site(one), USUAL).misses(step)}
        for site, start in {site: starts[member] for member, site in sites.items()}.items():
            site.vector.copy_(start)
            if site not in self._batched:
                self._train_alone(step, site)
        if self._batch:
            self._batch.train(self._local_steps)
        return {member: site.vector for member, site in sites.items()}

    def updates(self, step: int, members: Sequence[PeerId], common: Tensor) -> dict[PeerId, Update]:
        models, updates = self.models(step, dict.fromkeys(members, common)), {}
        readings = self._batch.readings() if self._batch and self._reads_sizes else {}
        for member, model in models.items():
            if (site := self._site(member)) is not self._attacking:
                require_finite(model, step)
            reading = self._observers[site].read() if site in self._observers else readings.get(site)
            updates[member] = Update(model - common, self._claim(site), reading)
        return updates

    def _site(self, member: PeerId) -> Site:
        site = self.sites[member] if member in self.honest else self._attacking
        assert site is not None, "of the attacks that need a vector of their own, only ascent and aimed run here"
        return site

    def _claim(self, site: Site) -> Claim:
        habits = self._habits.get(site, USUAL)
        return Claim(round(habits.pace * self._local_steps), habits.samples)

    def _train_alone(self, step: int, site: Site) -> None:
        if site is not self._attacking:
            site.done = step * self._local_steps
        if observer := self._observers.get(site):
            observer.accept()
        for _ in range(self._claim(site).steps):
            site.train(1)
            if observer:
                observer.after_step(site.optimizer)


def _observer(site: Site) -> Observer:
    observer = Observer(site.weights)
    site.optimizer.register_step_pre_hook(lambda optimizer, *_: observer.before_step(optimizer))
    return observer
