"""Takes the real sections of Newton's method through their rounds in one process, with a liar as the last member."""

from contextlib import nullcontext
from dataclasses import replace
from types import SimpleNamespace

import numpy as np

from p2pnode.config.data_schema import Column, DataSchema
from p2pnode.config.genesis import Genesis
from p2pnode.config.newton import MASKED_ROUNDS, ROUNDS
from p2pnode.masking.opening import Sum
from p2pnode.masking.rounding import rounded
from p2pnode.masking.scheme import VOTES, Scheme
from p2pnode.node.rounds.masked.updates import Opened
from p2pnode.node.rounds.newton.masked import MaskedNewtonSection, masked_length
from p2pnode.node.rounds.newton.plain import PlainNewtonSection
from p2pnode.node.rounds.replica_config import RoundTerms
from p2pnode.protocols.header import Slot
from p2pnode.protocols.rounds.plan import TRAINING
from p2pnode.sitedata.statistics import Scaler
from p2pnode.sitedata.tables.regression.model_fit import ModelFit, fit_in_one_place
from p2pnode.sitedata.tables.regression.site_model import SiteModel
from tests.p2pnode.config.test_genesis import VALUES

_GENESIS = Genesis.model_validate(VALUES | {"version": 2, "recipe": {"name": "consensus"}})
_TRAINING = SimpleNamespace(takes_one_step=lambda: True, learner=SimpleNamespace(computing=nullcontext()))


def logistic_rows(sizes, effects, *, correlation=0.0, level=0.0, seed=0):
    """Returns each site's inputs and outcomes. Neighbouring columns have this correlation."""
    random, found = np.random.default_rng(seed), []
    for size in sizes:
        x = random.normal(size=(size, len(effects)))
        x[:, 1::2] = correlation * x[:, ::2] + np.sqrt(1 - correlation**2) * x[:, 1::2]
        found.append((x, 1 * (x @ effects + level > random.logistic(size=size))))
    return found


class Rounds:
    """Holds one section, which writes for each site in turn. `lie` changes what the last site would send."""

    def __init__(self, rows, f):
        inputs = rows[0][0].shape[1]
        columns = tuple(Column(name=f"x{index}") for index in range(inputs))
        self.schema = DataSchema(statistics="agreed", columns=columns, target=Column(name="y", categories=("0", "1")))
        self.sites = [SiteModel(self.schema, Scaler.of_schema(self.schema), x, y) for x, y in rows]
        self.model = SimpleNamespace(vector=np.zeros(2 * (inputs + 1), np.float32))
        self.fit = ModelFit(self.schema, self.model.vector, robust=f > 0)
        self._run = SimpleNamespace(fit=self.fit, genesis=_GENESIS)

    def run(self, lie=None):
        for _ in range(self.rounds):
            if not self.fit.has_converged:
                self.take(lie)
        return self

    def errors_from(self, sites):
        """Returns the model's largest distance from the estimate of so many first sites, in its standard errors."""
        pooled = fit_in_one_place(self.schema, self.sites[:sites], np.zeros_like(self.model.vector))
        errors = np.sqrt(np.linalg.inv(pooled.information).diagonal())
        return np.abs((self.fit.search.anchor - pooled.search.anchor) / errors).max()

    def _written(self):
        parts = {}
        for member, site in enumerate(self.sites):
            self._run.site_model, parts[member] = site, np.zeros(self.section.lengths[TRAINING], np.uint8)
            self.section.write(Slot(0), None, parts[member])
        return parts


class PlainRounds(Rounds):
    rounds = ROUNDS

    def __init__(self, rows, f):
        super().__init__(rows, f)
        self.section = PlainNewtonSection(self._run, self.model, _TRAINING, replace(RoundTerms.of(_GENESIS), f=f))

    def take(self, lie=None):
        """`lie` gets these rounds, the liar's bytes, and the honest statements."""
        parts, form = self._written(), self.section.format
        if lie is not None:
            *honest, own = parts.values()
            lie(self, own, [form.decode(part[: form.nbytes]).astype(float) for part in honest])
        valid = {member: part for member, part in parts.items() if self.section.is_valid(part)}
        self.section.receive(SimpleNamespace(idle=False, parts=lambda _: valid))


class MaskedRounds(Rounds):
    """The vectors are clipped and rounded as under masks, and then added in the clear."""

    rounds = MASKED_ROUNDS

    def __init__(self, rows, f):
        super().__init__(rows, f)
        self._scheme, self._vectors = Scheme(len(rows), f, 1, masked_length(self.schema)), []
        self._random = np.random.default_rng(0).bytes
        member, take = SimpleNamespace(scheme=self._scheme), lambda _, vector, *__: self._vectors.append(vector)
        self._masked = SimpleNamespace(nbytes=1, member=member, bound=np.zeros(1), take=take)
        self.section = MaskedNewtonSection(self._run, self.model, _TRAINING, self._masked)

    def take(self, lie=None):
        """`lie` gets these rounds, the liar's vector, and the honest ones."""
        self._vectors.clear()
        members, scheme = tuple(self._written()), self._scheme
        if lie is not None:
            lie(self, self._vectors[-1], self._vectors[:-1])
        x = sum(rounded(scheme, vector, self._masked.bound[0], self._random) for vector in self._vectors)
        self._masked.opened = Opened(members, Sum(scheme, len(members), x[:VOTES].tolist(), x[scheme.update]))
        self.section.receive(SimpleNamespace(idle=False))
