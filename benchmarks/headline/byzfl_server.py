"""Trains a workload with ByzFL's trusted server. Its rule and its step are ByzFL's code.

The clients' momenta come from our sites, which compute the same ones in a fraction of the time.
"""

import copy
from collections.abc import Mapping, Sequence
from dataclasses import replace

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

from benchmarks.headline.byzfl_rules import reference_to
from benchmarks.quality.lockstep import members_of
from benchmarks.quality.members import Members
from benchmarks.quality.workloads import SGD, Workload, constant
from benchmarks.support import byzfl_library
from p2pnode.config.genesis import RecipeSettings
from p2pnode.errors import NonFinite
from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import PeerId
from p2pnode.testbed.harness.lockstep import Colluders, Proposals, run_in_lockstep
from p2pnode.training.parameters.flat_model import is_finite
from p2pnode.training.parameters.rotation import model_basis

_MODEL = "model_of_the_task"
"""ByzFL finds a model by its name in one module, so ours is added there."""

_NEW_SHARE: float = 1 - SGD.keywords["momentum"]
"""ByzFL's momentum is this multiple of torch's. So a site with this learning rate moves by minus ByzFL's momentum."""


class _Federation:
    """ByzFL's server as a `Network`. The attackers see and send the sites' moves, as under `consensus`."""

    def __init__(self, work: Workload, members: Members, rule: str, committee: Committee) -> None:
        self._work, self._members = work, members
        setattr(byzfl_library.imported("byzfl.fed_framework.models"), _MODEL, lambda: copy.deepcopy(members.module))
        self._server = byzfl_library.new_server(
            _MODEL, rule, committee.f, work.lr, DataLoader(TensorDataset(*work.test))
        )
        self._layers = model_basis(members.module, members.exchanged, RecipeSettings(name="trimmed").recipe(committee))
        self.vector: Tensor = self._server.get_flat_parameters()

    def propose(self, step: int, attackers: Sequence[PeerId]) -> Proposals:
        updates = self._members.updates(step, [*self._members.honest, *attackers], self.vector)
        moves = {member: update.change for member, update in updates.items()}
        own = {member: moves.pop(member) for member in attackers}
        # A model with huge weights can still be accurate, so a run ends only when the rules' distances overflow.
        if not all(move.dot(move).isfinite() for move in moves.values()):
            raise NonFinite(f"the gradients have overflowed in step {step}")
        return Proposals(moves, own, torch.zeros_like(self.vector), basis=self._layers, model=self.vector)

    def aggregate(self, step: int, vectors: Mapping[PeerId, Tensor]) -> None:
        """Drops a vector that is not finite, as a node does. ByzFL has no such check."""
        work = self._work
        self._server.optimizer.param_groups[0]["lr"] = work.lr / _NEW_SHARE * work.schedule(step / work.steps)
        self._server.update_model_with_gradients([-move for move in vectors.values() if is_finite(move)])
        self.vector = self._server.get_flat_parameters()
        if not is_finite(self.vector):
            raise NonFinite(f"the weights have diverged in step {step}")


def trained_by_byzfl(work: Workload, seed: int, f: int, attacks: Sequence[str], rule: str) -> nn.Module:
    """Returns the server's last model. The other arguments and the error are those of `attacked_model`."""
    committee = Committee(len(work.parts), f)
    colluders = Colluders(attacks, f if attacks else 0, committee, reference_to(rule), work.steps, seed)
    members = members_of(replace(work, lr=_NEW_SHARE, schedule=constant), seed, f, attacks, colluders, {}, 1)
    federation = _Federation(work, members, rule, committee)
    try:
        for _ in run_in_lockstep(federation, colluders, work.steps):
            pass
    except TypeError as error:
        if not rule.endswith(("MDA", "SMEA")):
            raise
        raise NonFinite(f"{rule} finds no subset once the spreads of all have overflowed") from error
    nn.utils.vector_to_parameters(federation.vector, members.exchanged)
    return members.module
