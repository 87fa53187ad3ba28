"""Describes the last state of a finished run, so that a node can serve it without the user's model.

The sizes of a round's messages, and the layout of the common state, follow from the model's code. So the node stores
them with its result. The state itself is in the checkpoint.
"""

from typing import Self

from pydantic import BaseModel, NonNegativeInt, PositiveInt, ValidationError

from p2pnode.config.changes import extends
from p2pnode.config.genesis import Digest
from p2pnode.config.site.home import Home
from p2pnode.legacy.formats import Format
from p2pnode.protocols.rounds.plan import Plan
from p2pnode.storage.homes.home_files import write
from p2pnode.storage.homes.kept_models import damage
from p2pnode.storage.homes.model_record import record_of
from p2pnode.storage.homes.run_files import about, genesis_in
from p2pnode.storage.proposals import approved
from p2pnode.system.json_text import dump_json

FINAL_STATE = Format("final state")


class FinalRounds(BaseModel, frozen=True):
    """The end of a network's rounds.

    Args:
        parts: the tensors of the checkpoint that make up the common state, each with its first byte that does.
        state: the digest for which the node has vouched.
        model: the digest of the model that the members have signed.
    """

    plan: Plan
    parts: dict[str, NonNegativeInt]
    state: Digest
    model: Digest


class FinalState(BaseModel, frozen=True):
    """The end of one network. `parameters` counts the exchanged ones, and `rounds` is None if it has no rounds."""

    network: Digest
    parameters: PositiveInt
    rounds: FinalRounds | None

    def save(self, home: Home) -> None:
        text = dump_json({"version": FINAL_STATE.version, **self.model_dump(mode="json")}, indent=2)
        write(home, home.final_state, text + "\n")

    @classmethod
    def load(cls, home: Home) -> Self | None:
        """Returns None if the file is missing or damaged.

        Raises:
            NewerFormat: if a later release wrote it.
        """
        try:
            return cls.model_validate(FINAL_STATE.content(about(home.final_state), home.final_state))
        except ValidationError:
            return None


def needs_model(home: Home) -> bool:
    """Returns whether a finished home needs the user's model again, and so cannot just serve.

    After a change that took effect at the very end, the members sign the model anew. And a home without a final state
    can vote for more steps only with its model. A lost or damaged file of the final model is written anew.
    """
    if (genesis := genesis_in(home.genesis)) is None or genesis.is_outdated:
        return False
    if (saved := record_of(home, strict=False).final) is not None and damage(home.model, saved):
        return True
    if (final := FinalState.load(home)) is not None:
        return final.network != genesis.network.hex()
    return any(extends(genesis, change) for change in approved(home, lambda _path, _why: None).values())
