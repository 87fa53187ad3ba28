"""Sets a member's conditions on the rounds of an upgraded or repeated run, so that it loses no work and hides updates.

* The run goes on from a state that is little older than the member's own. Otherwise a Byzantine member could vouch for
  the state of a site that has upgraded early, and undo all rounds since.
* A masked round that is computed again sums the same members as before, and so does the first round of a run that
  begins like an earlier one. Otherwise the difference of the two sums would reveal an update. For the same reason, a
  member with masks never goes back: its optimizer has moved on, so its update alone would differ.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from p2pnode.config.genesis import Genesis
from p2pnode.node.rounds.payloads import Records
from p2pnode.node.rounds.sections.takeover import StateClaim, latest_attested
from p2pnode.protocols.committee import one_honest_quorum
from p2pnode.protocols.header import Digest, PeerId, Slot
from p2pnode.protocols.rounds.gate import Objection
from p2pnode.protocols.rounds.plan import OPENING, TRAINING
from p2pnode.storage.round_log import Forgotten
from p2pnode.system.user_text import quoted

REPEATED_ROUNDS_MAX = 16
"""The most rounds that a member agrees to compute again. After a crash, a peer's checkpoint may be that much older."""


def new_run_from(home: Path) -> str:
    """Returns the words for the two commands by which a run goes on if its upgrade cannot."""
    return (
        f"runs `p2pnode export {quoted(home)} model.safetensors` and `p2pnode next propose {quoted(home)} "
        "--start model.safetensors`, which goes on from that model in a new run"
    )


class UpgradeGate:
    """The `Gate` of a member whose run an earlier release has begun, or whose masked run begins like an earlier one.

    Args:
        step: the step of the member's checkpoint.
        summed: the members whose masked updates may have been summed before, by step. It is None if the
            network has no masks, or if its noise protects each sum.
        log: has the payloads of the present round.
        home: the member's home, for messages.
    """

    def __init__(
        self, genesis: Genesis, step: int, summed: Mapping[int, Sequence[str]] | None, log: Records, home: Path
    ) -> None:
        self._genesis, self._summed, self._log = genesis, summed or {}, log
        self._names = [member.name for member in genesis.members]
        self._claims: dict[Digest, StateClaim] = {}
        self._earliest = step if summed is not None else step - REPEATED_ROUNDS_MAX
        self._otherwise = f"one site, preferably one that has not crashed, {new_run_from(home)}"

    def admits(self, slot: Slot, origin: PeerId) -> bool:
        summed = self._summed.get(slot.step) if slot.exchange == TRAINING else None
        return summed is None or self._names[origin] in summed

    def objection(self, slot: Slot, updates: Mapping[PeerId, Digest]) -> Objection | None:
        if slot.exchange == OPENING:
            return self._to_takeover(slot, updates) if self._genesis.is_upgrade else None
        summed = self._summed.get(slot.step) if slot.exchange == TRAINING else None
        if summed is None or set(summed) == {self._names[origin] for origin in updates}:
            return None
        if not slot.step and not self._genesis.is_upgrade:
            return Objection(
                "an earlier run may have trained from this model, and has summed the masked updates of "
                f"{', '.join(summed)}. A first sum of other sites would reveal an update",
                "start these sites. Or else begin with its last model, as by `p2pnode next propose --continue`",
            )
        return Objection(
            f"before the upgrade, round {slot.step + 1} has summed the masked updates of {', '.join(summed)}. A sum of "
            "other sites would reveal an update",
            f"upgrade and start these sites. Or else {self._otherwise}",
        )

    def _to_takeover(self, slot: Slot, updates: Mapping[PeerId, Digest]) -> Objection | None:
        for digest in set(updates.values()) - self._claims.keys():
            with suppress(Forgotten):  # It has not arrived yet.
                self._claims[digest] = StateClaim.in_payload(self._log.read(slot, digest))
        claims = {self._names[one]: self._claims[digest] for one, digest in updates.items() if digest in self._claims}
        chosen = latest_attested(claims.values(), self._genesis.f, self._genesis.first_step)
        if chosen is not None and chosen.position.step >= self._earliest:
            return None
        stopped = ", ".join(f"{name} after round {claim.position.step}" for name, claim in sorted(claims.items()))
        needed = one_honest_quorum(self._genesis.f)
        cause = f"the run goes on once {needed} sites hold the same recent model. They stopped: {stopped}"
        if len(claims) < len(self._names):
            return Objection(cause, f"upgrade and start the other sites. Or else {self._otherwise}")
        return Objection(cause, self._otherwise, is_final=chosen is None)
