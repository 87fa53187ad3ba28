"""Decides when an owner copies a member's disk, and when the owner puts such a copy back."""

from random import Random

from p2pnode.testbed.simulation.rounds.machine import RoundDisk

RESTORES_MAX = 8
"""Restores of one run. The member can finish after the last one."""

_COPIES_MAX = 16


class Backups:
    """The copies of one disk. A restore follows a signature, since the member can then contradict itself.

    Attributes:
        restores: how often the disk has gone back.
    """

    def __init__(self, disk: RoundDisk, random: Random) -> None:
        self.restores = 0
        self._disk = disk
        self._random = random
        self._copies = [disk.backup()]
        self._signatures = disk.signatures
        self._chance = random.choice((0.02, 0.1, 0.3))

    def due(self) -> RoundDisk | None:
        """Call this after each batch of the member's actions. Returns the copy to put back now, if there is one."""
        random, signatures = self._random, self._disk.signatures
        has_signed, self._signatures = signatures > self._signatures, signatures
        if not has_signed or self.restores == RESTORES_MAX:
            return None
        if random.random() < self._chance:
            self.restores += 1
            return random.choice((self._copies[-1], random.choice(self._copies)))
        if random.random() < 0.25:
            if len(self._copies) == _COPIES_MAX:
                del self._copies[random.randrange(_COPIES_MAX)]
            self._copies.append(self._disk.backup())
        return None
