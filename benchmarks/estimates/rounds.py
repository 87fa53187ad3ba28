"""Takes the real sections of Newton's method through their rounds in one process, with a liar as the last member."""

from collections.abc import Callable, Sequence
from contextlib import nullcontext
from dataclasses import replace
from functools import cache
from types import SimpleNamespace
from typing import Any, Self

import numpy as np

from p2pnode.arrays.vectors import Vector
from p2pnode.config.data_schema import DataSchema
from p2pnode.config.genesis import Genesis
from p2pnode.config.newton import MASKED_ROUNDS, ROUNDS
from p2pnode.masking.opening import Sum
from p2pnode.masking.rounding import rounded
from p2pnode.masking.scheme import VOTES, Scheme
from p2pnode.node.membership.network_creation import MemberSpec, build_genesis
from p2pnode.node.rounds.masked.updates import Opened
from p2pnode.node.rounds.newton.guarded import GuardedNewtonSection
from p2pnode.node.rounds.newton.masked import MaskedNewtonSection, masked_length
from p2pnode.node.rounds.newton.plain import PlainNewtonSection
from p2pnode.node.rounds.newton.section import NewtonSection
from p2pnode.node.rounds.replica import Payload
from p2pnode.node.rounds.replica_config import RoundTerms
from p2pnode.protocols.header import PeerId, Slot
from p2pnode.protocols.rounds.plan import TRAINING
from p2pnode.sitedata.tables.model import layer_sizes
from p2pnode.sitedata.tables.regression.model_fit import ModelFit
from p2pnode.sitedata.tables.regression.site_model import SiteModel
from p2pnode.testbed.simulation.scenario import training_settings

type Lie = Callable[[Any, np.ndarray, Sequence[np.ndarray]], None]
"""It gets the rounds, what the last site would send, and what the honest ones send. It changes the second in place."""

_TRAINING: Any = SimpleNamespace(takes_one_step=lambda: True, learner=SimpleNamespace(computing=nullcontext()))


def _stub(**attributes: object) -> Any:  # noqa: ANN401  It stands for a part of a node.
    return SimpleNamespace(**attributes)


@cache
def _genesis() -> Genesis:
    """Returns a genesis with the default rule of a new network. The sections ignore its task."""
    training = training_settings("digits", "consensus", ROUNDS).model_dump()
    values = {"seed": 0, "f": 0, "recipe": {"name": "consensus"}, "training": training}
    return build_genesis([MemberSpec("node0", "127.0.0.1:7000", {})], values)[0]


class Rounds:
    """Holds one section, which writes for each site in turn.

    Attributes:
        rounds: the most that `run` takes.
        taken: the rounds that `run` has taken.
    """

    rounds: int
    section: NewtonSection

    def __init__(self, schema: DataSchema, sites: Sequence[SiteModel], f: int) -> None:
        ((inputs, outputs),) = layer_sizes(schema)
        self.schema, self.sites, self.taken = schema, sites, 0
        self.model = _stub(vector=np.zeros(outputs * (inputs + 1), np.float32))
        self.fit = ModelFit(schema, self.model.vector, robust=f > 0)
        genesis = _stub(f=f, members=[_stub(name=str(one)) for one in range(len(sites))])
        genesis.training = _genesis().training
        self._run = _stub(fit=self.fit, genesis=genesis, study=None, converged_after=np.zeros(1, "<i8"))

    def run(self, lie: Lie | None = None) -> Self:
        while self.taken < self.rounds and not self.fit.has_converged:
            self.take(lie)
            self.taken += 1
        return self

    def take(self, lie: Lie | None = None) -> None:
        """Takes one round."""
        raise NotImplementedError

    def _written(self) -> dict[PeerId, Payload]:
        parts = {}
        for member, site in enumerate(self.sites):
            self._run.site_model, parts[PeerId(member)] = site, np.zeros(self.section.lengths[TRAINING], np.uint8)
            self.section.write(Slot(0), lambda: False, parts[PeerId(member)])
        return parts


class PlainRounds(Rounds):
    """A lie gets the liar's bytes, and the honest statements. The bytes of the `absent` members are dropped."""

    rounds = ROUNDS
    section: PlainNewtonSection

    def __init__(self, schema: DataSchema, sites: Sequence[SiteModel], f: int) -> None:
        super().__init__(schema, sites, f)
        training, names = _genesis().training.model_copy(update={"newton": True}), tuple(map(str, range(len(sites))))
        terms = replace(RoundTerms.of(_genesis()), f=f, training=training, names=names)
        kind = GuardedNewtonSection if self.fit.robust else PlainNewtonSection
        self.section, self.absent = kind(self._run, self.model, _TRAINING, terms), set[int]()

    def take(self, lie: Lie | None = None) -> None:
        parts, form = self._written(), self.section.format
        if lie is not None:
            *honest, own = parts.values()
            lie(self, own, [form.decode(part[: form.nbytes]).astype(float) for part in honest])
        valid = {
            member: part for member, part in parts.items() if self.section.is_valid(part) and member not in self.absent
        }
        self.section.receive(_stub(idle=False, parts=lambda _: valid))


class MaskedRounds(Rounds):
    """The vectors are clipped and rounded as under masks, and then added in the clear. A lie gets these vectors."""

    rounds = MASKED_ROUNDS
    section: MaskedNewtonSection

    def __init__(self, schema: DataSchema, sites: Sequence[SiteModel], f: int) -> None:
        super().__init__(schema, sites, f)
        self._scheme, self._vectors = Scheme(len(sites), f, 1, masked_length(schema)), list[Vector]()
        self._random = np.random.default_rng(0).bytes
        member, take = _stub(scheme=self._scheme), lambda _, vector, *__: self._vectors.append(vector)
        self._masked = _stub(nbytes=1, member=member, bound=np.zeros(1), take=take)
        self.section = MaskedNewtonSection(self._run, self.model, _TRAINING, self._masked)

    def take(self, lie: Lie | None = None) -> None:
        self._vectors.clear()
        members, scheme = tuple(self._written()), self._scheme
        if lie is not None:
            lie(self, self._vectors[-1], self._vectors[:-1])
        x: Any = np.sum(
            [rounded(scheme, vector, self._masked.bound[0], self._random) for vector in self._vectors], axis=0
        )
        self._masked.opened = Opened(members, Sum(scheme, len(members), x[:VOTES].tolist(), x[scheme.update]))
        self.section.receive(_stub(idle=False))
