"""Every way in which a crash, a full disk or damage can interrupt a node's life. Each sweep counts its cases.

Cases with the same files and the same sent messages are tried once.
"""

import errno
import itertools
from collections import Counter
from collections.abc import Callable, Collection, Iterator
from functools import lru_cache

from p2pnode.config.site.home import Home
from p2pnode.errors import DiskError, JournalError
from tests.faults.disk import Disk, Files
from tests.faults.life import Broken, Ledger, Life, Moment, World


class Cases(set):
    """The cases that were tried."""

    def add_new(self, files: Files, ledger: Ledger) -> bool:
        """Whether the case is new."""
        # The library writes the entries of a safetensors file in no fixed order.
        content = ((name, _in_order(data) if data and ".safetensors" in name else data) for name, data in files.items())
        before = len(self)
        self.add((frozenset(content), repr(ledger.key())))
        return len(self) > before


@lru_cache(256)
def _in_order(data: bytes) -> bytes:
    return bytes(sorted(data))


def operations(world: World) -> list[str]:
    """What a life does to the disk, in order, and its end."""
    return [moment.operation for moment in _a_life(world)]


def power_cuts(world: World, kinds: Collection[str] = ("lost", "kept", "torn", "zeros")) -> Counter[str]:
    """Cut the power before each operation, and restart from each image that the disk may hold."""
    cases, tried = Cases(), Counter[str]()
    for moment in _a_life(world):
        for kind, files in moment.disk.images():
            if kind in kinds and cases.add_new(files, moment.ledger):
                tried[kind] += 1
                world.restart(files, moment.ledger)
    return tried


def kills(world: World) -> int:
    """Kill the process at every third operation, and restart it; cut the power at each synchronisation of that life.

    The power cut loses everything that is not durable.
    """
    cases = Cases()
    for moment in _a_life(world)[::3]:
        for later in world.moments(moment.disk.restore(), moment.ledger, Life.check, Life.run):
            if "fsync" not in later.operation:
                continue
            _, files = next(later.disk.images())
            if cases.add_new(files, later.ledger):
                world.restart(files, later.ledger)
    return len(cases)


def interrupted_recoveries(world: World) -> int:
    """Cut the power during every eighth operation, and again before each operation of the recovery."""
    cases = Cases()
    for moment in _a_life(world)[::8]:
        torn = [files for kind, files in moment.disk.images() if kind in ("torn", "zeros")]
        for files in torn[len(torn) // 2 :: max(1, len(torn))]:
            for later in world.moments(Disk(world.root, files), moment.ledger.copy(), Life.check):
                for _, left in later.disk.images():
                    if cases.add_new(left, later.ledger):
                        world.restart(left, later.ledger)
    return len(cases)


def refusals(world: World) -> int:
    """Let every third operation fail, as on a full disk. The node must halt with a remedy, and contradict nothing."""
    cases = Cases()
    for number in itertools.count(step=3):
        disk, ledger = world.new_disk(), Ledger()
        disk.before = _failing_at(number)
        try:
            world.live(disk, ledger, Life.persist)
        except DiskError as error:
            if str(world.root) not in str(error) or "Remedy: make room" not in str(error):
                raise Broken(f"the message has no remedy: {error}") from error
        else:
            break
        for kind, files in disk.images():
            if kind in ("lost", "kept") and cases.add_new(files, ledger):
                world.restart(files, ledger)
    return len(cases)


def damages(world: World) -> Counter[str]:
    """Damage each file in the middle and at the end of a life: flip a bit, empty it, or delete it.

    A damaged journal must stop the node. Damage to other files must not make it contradict itself.
    """
    tried = Counter[str]()
    journal = Home(world.root).journal.name
    life = _a_life(world)
    for moment in (life[len(life) // 2], life[-1]):
        for name, files in _damaged(moment.disk):
            tried["journal" if name == journal else "checkpoint" if "/" not in name else "outbox"] += 1
            try:
                world.live(Disk(world.root, files), moment.ledger.copy(), Life.contradict)
            except JournalError as error:
                if name != journal or journal not in str(error) or "Remedy: give it a new key" not in str(error):
                    raise Broken(f"it refuses for the wrong reason: {error}") from error
            else:
                if name == journal:
                    raise Broken("it signs without its journal")
    return tried


def _a_life(world: World) -> list[Moment]:
    return world.moments(world.new_disk(), Ledger(), Life.check, Life.run)


def _damaged(disk: Disk) -> Iterator[tuple[str, Files]]:
    """The durable files, with one of them damaged. Of the journal every fifth byte is, of the others every 40th."""
    _, files = next(disk.images())
    for name, content in files.items():
        if content is None or name.endswith(".new"):
            continue
        for place in range(0, len(content), 40 if name.endswith(".safetensors") else 5):
            flipped = bytes([content[place] ^ 1 << place % 8])
            yield name, files | {name: content[:place] + flipped + content[place + 1 :]}
        yield name, files | {name: b""}
        yield name, {other: data for other, data in files.items() if other != name}


def _failing_at(number: int) -> Callable[[str], None]:
    count = itertools.count()

    def before(operation: str) -> None:
        if next(count) == number:
            raise OSError(errno.ENOSPC, "No space left on device")

    return before
