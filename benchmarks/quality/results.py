"""Keeps the finished runs of a measurement, so that it can go on after an interruption."""

import json
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import NamedTuple

from p2pnode.errors import ConfigError


class Run(NamedTuple):
    workload: str
    seed: int
    column: str

    def __str__(self) -> str:
        return f"{self.workload}, seed {self.seed}, {self.column}"


@dataclass(frozen=True, slots=True)
class Result:
    """The final score of a run.

    Args:
        digest: It identifies the certified tensors of a network.
        seconds: The run's time on the clock.
        reached: The share of the aggregations that had the attacker's vector.
        curve: Pairs of the gradients that a site has computed, and the score then.
    """

    score: float
    digest: str | None = None
    seconds: float = 0.0
    reached: float | None = None
    curve: Sequence[tuple[int, float]] | None = None


class Results:
    """Holds the result of each finished run. A file, if one is given, has one JSON object for each of them.

    Args:
        read_only: The file stays untouched, and further results are only held in memory.
    """

    def __init__(self, file: Path | None = None, *, read_only: bool = False) -> None:
        self._file = None if read_only else file
        self._known: dict[Run, Result] = {}
        if file is not None:
            self._read(file)

    def __iter__(self) -> Iterator[Run]:
        return iter(self._known)

    def get(self, run: Run) -> Result | None:
        return self._known.get(run)

    def of_seeds(self, workload: str, seeds: Sequence[int], column: str) -> list[Result] | None:
        """Returns the result of each of these seeds, or None if any is missing."""
        found = [result for seed in seeds if (result := self.get(Run(workload, seed, column)))]
        return found if len(found) == len(seeds) else None

    def add(self, run: Run, result: Result) -> None:
        self._known[run] = result
        if self._file is not None:
            fields = {name: value for name, value in asdict(result).items() if value is not None or name == "digest"}
            with self._file.open("a", encoding="utf-8") as lines:
                lines.write(json.dumps(run._asdict() | fields) + "\n")

    def _read(self, file: Path) -> None:
        try:
            if self._file is not None:
                file.touch()  # a file that cannot be written must fail before the first run
            lines = file.read_bytes().splitlines()
        except OSError as error:
            raise ConfigError(f"{file}: {error.strerror}", remedy="keep the results where you can write") from error
        for number, line in enumerate(lines, 1):
            try:
                fields = dict(json.loads(line))
                run = Run(*map(fields.pop, Run._fields))
                self._known[run] = Result(**fields)
            except (ValueError, KeyError, TypeError) as error:
                raise ConfigError(f"{file}: line {number} is no result", remedy="delete that line") from error
