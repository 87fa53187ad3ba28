"""Keeps the finished runs of a measurement, so that it can go on after an interruption."""

import json
import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, NamedTuple

from pydantic import ConfigDict, TypeAdapter

from p2pnode.errors import ConfigError

ROOT = Path(__file__).resolve().parents[2]

MEASURED = ROOT / "benchmarks" / "measured"
"""The tables of the README and the manual are made from the runs in this folder."""


class Run(NamedTuple):
    """The settings of a run. A result serves only a run that is equal in every field.

    Args:
        rule: It is the one that ran, also if the column stands for a default. A training without a network has none.
        steps, local_steps: A site takes so many optimizer steps in the whole run, and in each round.
    """

    workload: str
    seed: int
    column: str
    rule: str | None = None
    steps: int | None = None
    local_steps: int | None = None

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
        loss: The final test loss. It equals the score of a workload that has no accuracy.
        search: The budget and the length of the search that has chosen the run's attack.
        honest_loss: The final test loss on the honest sites' classes.
        attack: The attack that a search has found, if the run's name only says `worst`.
    """

    __pydantic_config__ = ConfigDict(extra="forbid")

    score: float
    digest: str | None = None
    seconds: float | None = None
    reached: float | None = None
    curve: Sequence[tuple[int, float]] | None = None
    loss: float | None = None
    search: str | None = None
    honest_loss: float | None = None
    attack: str | None = None


_RUN, _RESULT = TypeAdapter(Run), TypeAdapter(Result)


def incomplete(what: str) -> ConfigError:
    """Returns the error of a table whose measurement lacks a run."""
    return ConfigError(
        f"the results lack a run of {what}",
        remedy="let the measurement finish, with --data-dir. Runs of another rule do not count",
    )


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

    def require(self, run: Run) -> Result:
        """Returns the result of this run, and raises a `ConfigError` if it has none."""
        if (result := self.get(run)) is None:
            raise incomplete(str(run) if run.rule is None else f"{run}, with the rule {run.rule}")
        return result

    def of_all(self, runs: Iterable[Run]) -> list[Result] | None:
        """Returns the result of each of these runs, or None if any is missing."""
        found = [*map(self.get, runs)]
        return None if None in found else [*filter(None, found)]

    def add(self, run: Run, result: Result) -> None:
        self._known[run] = result
        if self._file is not None:
            fields = {name: value for name, value in (run._asdict() | asdict(result)).items() if value is not None}
            with self._file.open("a", encoding="utf-8") as lines:
                lines.write(json.dumps(fields) + "\n")

    def _read(self, file: Path) -> None:
        try:
            if self._file is not None:
                file.touch()  # a file that cannot be written must fail before the first run
            lines = file.read_bytes().splitlines()
        except OSError as error:
            remedy = "name a file of results" if self._file is None else "keep the results where you can write"
            raise ConfigError(f"{file}: {error.strerror}", remedy=remedy) from error
        for number, line in enumerate(lines, 1):
            try:
                if line.strip():
                    self._take(dict(json.loads(line)))
            except (ValueError, TypeError) as error:
                remedy = "delete that line, or give the file as --results wrote it"
                raise ConfigError(f"{file}: line {number} is no result", remedy=remedy) from error

    def _take(self, fields: dict[str, Any]) -> None:
        if "score" in fields and fields["score"] is None:  # Other tools write the NaN of a diverged run as null.
            fields |= {"score": math.nan, "loss": math.nan}
        run = _RUN.validate_python({name: fields.pop(name) for name in Run._fields if name in fields})
        self._known[run] = _RESULT.validate_python(fields)
