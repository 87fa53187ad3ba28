"""Reads what `status` and `top` show of a node that has finished, and so no longer answers."""

from contextlib import suppress
from dataclasses import dataclass

from p2pnode.config.site.home import Home
from p2pnode.errors import P2PNodeError
from p2pnode.monitoring.headlines import Observation
from p2pnode.monitoring.members.words import account_in
from p2pnode.monitoring.situation.words import unit_of
from p2pnode.node.endings.record import read_record
from p2pnode.node.endings.states import RunRecord
from p2pnode.outputs.result import ResultJson, as_result
from p2pnode.outputs.status import ProofJson


@dataclass(frozen=True, slots=True)
class FinishedNode:
    """Holds the end of a home's present run.

    Args:
        step: the step that the node has reached. An expelled node ends early.
        steps: the number of steps of the whole run.
        kept_step: the step of the result's model, if the network or the site has chosen that by its scores.
    """

    name: str
    step: int
    steps: int
    record: RunRecord
    result: ResultJson
    proofs: list[ProofJson]
    kept_step: int | None = None

    @property
    def observation(self) -> Observation:
        failure, removed = self.record.failure, self.record.state == "removed"
        return Observation(
            self.name,
            proofs=self.proofs,
            finished=True,
            failure=failure,
            removed=removed,
            account=account_in(self.result),
            verdicts=self.result.get("verdicts", ()),
            unit=unit_of(self.result.get("scores")),
        )


def finished_node(home: Home) -> FinishedNode | None:
    """Returns None unless the home has a readable result of its present genesis, and no run of its set is due."""
    from p2pnode.storage.homes.model_record import as_recorded, ending_of
    from p2pnode.storage.homes.run_files import about, genesis_in, step_of
    from p2pnode.storage.homes.run_sets import is_due
    from p2pnode.storage.homes.runs import Runs

    with suppress(P2PNodeError, OSError):
        genesis = genesis_in(home.genesis)
        if genesis is None or (run := Runs(home).of(genesis)) is None or is_due(home):
            return None
        if (record := read_record(run.files)).has_result and (result := about(run.files.result)):
            from p2pnode.node.membership.equivocators import stored_proofs

            name = result.get("name", home.path.name)
            steps, proofs = genesis.training.steps, stored_proofs(run.files, genesis)
            step, ending = step_of(run.files.checkpoint) or steps, ending_of(run.files)
            kept = None if ending is None else ending.chosen_round
            return FinishedNode(name, step, steps, record, as_result(as_recorded(result, ending)), proofs, kept)
    return None
