"""This module finds the runs of a set in a home, and moves the home from one of them to the next.

A set is a main run together with the runs that each leave one site out; see `p2pnode.config.leave_one_out`. A home
takes them in the order of the members, and then makes the main run its present one again. The index of runs is the
only record of its progress, so it can go on after a crash at any point.
"""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import Self

from p2pnode.config.genesis import Genesis
from p2pnode.config.leave_one_out import left_out_runs
from p2pnode.config.site.home import Home
from p2pnode.storage.homes.run_changes import replace_genesis
from p2pnode.storage.homes.run_files import genesis_in
from p2pnode.storage.homes.runs import Run, Runs
from p2pnode.system.files import exists, make_folder, replace_file


@dataclass(frozen=True)
class RunSet:
    """A RunSet lists the runs of one set, as far as a home has them.

    Args:
        main: the main run, or None if the owner has deleted it.
        planned: the first genesis of each run that leaves a member out, by that member's name, in their order.
        begun: the runs among these that the home has begun, by the same names. They may be unfinished or deleted.
    """

    main: Run | None
    planned: dict[str, Genesis]
    begun: dict[str, Run]

    @classmethod
    def of(cls, runs: Runs, genesis: Genesis) -> Self | None:
        """Return the set of the run whose last genesis this is, or None if that run belongs to no set."""
        main = genesis.network.hex() if genesis.left_out is None else genesis.left_out.main
        known = {run.number: last for run in runs.all if not run.entry.deleted and (last := run.genesis) is not None}
        # The members may have approved the set after the main run. Then only the other runs state it.
        others = (last for last in known.values() if last.left_out is not None and last.left_out.main == main)
        stating = genesis if genesis.leave_one_out else next(others, None)
        if stating is None:
            return None
        planned = left_out_runs(_with_routes(stating, genesis))
        return cls(
            next((runs.numbered(number) for number, last in known.items() if last.network.hex() == main), None),
            planned,
            {name: run for name, first in planned.items() if (run := runs.of(first)) is not None},
        )

    @property
    def due(self) -> Genesis | None:
        """Return the genesis of the run without a member that is to be run next, or None if there is none.

        There is none before the main run has finished, after the last run has, and at a site that the members have
        removed. A run that the home has passed over is not due again, because its peers have left it.
        """
        if self.main is not None and _is_removed(self.main):
            return None
        if not self.begun:
            may_begin = self.main is not None and self.main.finished
            return next(iter(self.planned.values())) if may_begin else None
        names = list(self.planned)
        name, run = list(self.begun.items())[-1]
        if not (run.finished or run.entry.deleted):
            return _with_routes(run.genesis or self.planned[name], self.planned[name])
        return next((self.planned[later] for later in names[names.index(name) + 1 :]), None)


class RunSequence:
    """Takes a home through the runs that it has to do: its present run, and then the rest of that run's set.

    A caller that waits for each run iterates over the sequence. One that watches several homes at once calls `enter`
    before each run, and reads `goes_on` after it. A run that has finished as a failure does not end the sequence,
    because the peers wait for this site in the next run.

    Args:
        locked: whether the caller holds the home's lock. Otherwise the sequence takes it while it moves the home.
    """

    def __init__(self, home: Home, *, locked: bool = False) -> None:
        self._home = home
        self._lock: Callable[[], AbstractContextManager[object]] = nullcontext if locked else home.lock
        self._entered = genesis_in(home.genesis)

    def __iter__(self) -> Iterator[Genesis | None]:
        """Yield the genesis of each run once the home has entered it, or None if that genesis cannot be read.

        The iteration ends after the last run, or at the first run that the node has not left. Raises as `enter`.
        """
        self.enter()
        yield self._entered
        while self.has_left and self.enter():
            yield self._entered

    def enter(self) -> bool:
        """Move the home to the run that is due, and return whether one is. Raises as `enter_due_run`.

        A run to which the node has just returned comes first.
        """
        with self._lock():
            goes_on = self.was_called_back or enter_due_run(self._home) is not None
            self._entered = genesis_in(self._home.genesis)
        return goes_on

    @property
    def was_called_back(self) -> bool:
        """Return whether the node has left the run that it entered last for an earlier one of its set."""
        entered, present = self._entered, genesis_in(self._home.genesis)
        if entered is None or present is None or _place(present) >= _place(entered):
            return False
        return any(one.first_network == present.first_network for one in earlier_runs(self._home, entered))

    @property
    def has_left(self) -> bool:
        """Return whether the node has finished the run that it entered last, or has followed its peers out of it."""
        return has_left(self._home, self._entered) or self.was_called_back

    @property
    def has_due_run(self) -> bool:
        """Return whether `enter` would begin or resume a run that leaves a member out."""
        return is_due(self._home)

    @property
    def goes_on(self) -> bool:
        """Return whether the node has left its run, and another one follows."""
        return self.was_called_back or (self.has_left and self.has_due_run)

    def return_to_main(self) -> None:
        """Make the set's main run the present one again, also if runs are still due. Raises as `enter`."""
        with self._lock():
            if (found := _present_set(self._home)) is not None:
                _enter_main_run(self._home, found)


def is_due(home: Home) -> bool:
    """Return whether the home has a run without a member that `enter_due_run` would begin or resume."""
    found = _present_set(home)
    return found is not None and found.due is not None


def has_left(home: Home, began: Genesis | None) -> bool:
    """Return whether the node is done with the run of this genesis: it has finished, or has followed its peers."""
    runs = Runs(home)
    run = None if began is None else runs.of(began)
    return run is not None and (run.finished or (not run.present and is_due(home)))


def enter_due_run(home: Home) -> Genesis | None:
    """Make the run of the home's set that is due its present run, and return its genesis. The caller holds the lock.

    If none is due, return None. After the set's last run, the main run then becomes the present one again.

    Raises:
        ConfigError: the node cannot take part in that run; see `replace_genesis`.
        DiskError: the disk fails.
    """
    if (found := _present_set(home)) is None:
        return None
    if (due := found.due) is not None:
        enter_run(home, due)
    elif found.begun:
        _enter_main_run(home, found)
    return due


def _enter_main_run(home: Home, found: RunSet) -> None:
    if found.main is not None and (main := found.main.genesis) is not None:
        enter_run(home, _with_routes(main, next(iter(found.planned.values()))))


def enter_run(home: Home, genesis: Genesis) -> None:
    """Make this run of the home's set its present run. All runs of a set begin with the same initial weights."""
    present, given = Runs(home).present, genesis_in(home.genesis)
    if present is None or given is None or not (present.entry.is_of(genesis) and present.entry.is_of(given)):
        replace_genesis(home, genesis, home.start if exists(home.start) else None)


def record_removal(home: Home, genesis: Genesis) -> None:
    """Record that the members have removed this site from the network of a main run, so that it begins no other run.

    Raises:
        DiskError: the disk fails.
    """
    make_folder(home.changes)
    replace_file(_removal(home, genesis), lambda _: None)


def _removal(home: Home, genesis: Genesis) -> Path:
    return home.changes / f"{genesis.network.hex()}.removed"


def _is_removed(run: Run) -> bool:
    return run.genesis is not None and exists(_removal(run.files, run.genesis))


def earlier_runs(home: Home, genesis: Genesis) -> list[Genesis]:
    """Return the last known genesis of each run before this one in its set, in the order of running.

    The main run is among them only if it states the set. A run that the owner has deleted is not.
    """
    found = None if genesis.left_out is None else RunSet.of(Runs(Home(home.path)), genesis)
    if found is None:
        return []
    main = None if found.main is None else found.main.genesis
    earlier = [main] if main is not None and main.leave_one_out else []
    for name, first in list(found.planned.items())[: genesis.left_out_index]:
        if (run := found.begun.get(name)) is None or not run.entry.deleted:
            earlier.append((run and run.genesis) or first)
    return [_with_routes(one, genesis) for one in earlier]


def has_returned(home: Home, genesis: Genesis) -> bool:
    """Return whether the home has begun a later run of this run's set, and has not finished that."""
    found = RunSet.of(Runs(Home(home.path)), genesis) if genesis.leave_one_out else None
    if found is None or (due := found.due) is None:
        return False
    return due.left_out_name in found.begun and _place(due) > _place(genesis)


def _place(genesis: Genesis) -> int:
    """Return the position of a run in its set. The main run has 0."""
    return 0 if genesis.left_out_index is None else 1 + genesis.left_out_index


def main_run(home: Home, genesis: Genesis) -> Run | None:
    """Return the main run, if this genesis leaves a site out and the home still has that run."""
    found = None if genesis.left_out is None else RunSet.of(Runs(Home(home.path)), genesis)
    return None if found is None else found.main


def stating_its_set(home: Home, genesis: Genesis) -> Genesis:
    """Return the genesis with `leave_one_out` if its run has a set. The members may have added that afterwards.

    The result then has another hash than the run's own genesis, so it only serves to describe the run.
    """
    if genesis.leave_one_out or RunSet.of(Runs(Home(home.path)), genesis) is None:
        return genesis
    return genesis.model_copy(update={"leave_one_out": True})


def _present_set(home: Home) -> RunSet | None:
    """Return the set of the home's genesis. A genesis that cannot be read has none; the node reports that itself."""
    genesis = genesis_in(home.genesis)
    return None if genesis is None else RunSet.of(Runs(home), genesis)


def _with_routes(genesis: Genesis, latest: Genesis) -> Genesis:
    """Return the genesis with the addresses and relays of another one of its set, which the owner may have mended."""
    return genesis.model_copy(update={"members": latest.members})
