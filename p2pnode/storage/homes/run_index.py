"""This module reads and writes `runs.json`, which numbers a home's runs, and says whose files are at the home's top."""

from typing import Annotated, Self

from pydantic import Field, PositiveInt, model_validator

from p2pnode.config.genesis import Digest, Genesis
from p2pnode.config.settings import Settings, check
from p2pnode.config.site.home import Home
from p2pnode.errors import ConfigError
from p2pnode.legacy.formats import RUNS
from p2pnode.system.files import exists, replace_file, write_all
from p2pnode.system.json_text import dump_json
from p2pnode.system.user_files import RECORD_FILE_BYTES_MAX, read_json

_REMEDY = "delete it; the node makes it again from the folders of the runs"


class Entry(Settings):
    """An Entry is the record of one training run in a home's index of runs.

    Args:
        number: the run's number in this home, counted from 1. It never changes.
        network: the hash of the network with which the run began, or None if no file of an old home names it.
        began: the time at which the run began, in seconds since 1970, or None if an earlier release began it.
        overwritten: whether an earlier release let another run overwrite the files from which this one resumes.
        deleted: whether the owner deleted the run.
    """

    number: PositiveInt
    network: Digest | None
    began: Annotated[int, Field(ge=0, lt=2**37)] | None = None
    overwritten: bool = False
    deleted: bool = False

    def is_of(self, genesis: Genesis) -> bool:
        """Return whether this genesis belongs to this entry's run, because it began the run or continues it.

        The entry of an old home may name the run's last network in place of its first, so both hashes of the genesis
        count.
        """
        return self.network in (genesis.first_network.hex(), genesis.network.hex())


class Index(Settings):
    """The Index lists all training runs of a home, as the file `runs.json` stores them.

    Args:
        runs: one entry for each run, the deleted ones included.
        present: the number of the run whose files are at the top of the home, or None if there is no such run.
        strays: a map from each file at the top that belongs to another run to that run's number. It has entries only
            while a home of an earlier release is being migrated.
    """

    runs: tuple[Entry, ...] = Field((), strict=False)
    present: PositiveInt | None = None
    strays: dict[str, PositiveInt] = Field({})

    @model_validator(mode="after")
    def _numbers_are_of_runs(self) -> Self:
        numbers = {entry.number for entry in self.runs}
        if len(numbers) < len(self.runs) or not {self.present, *self.strays.values()} <= {None, *numbers}:
            raise ValueError("a number names no run, or several")
        return self

    @property
    def next_number(self) -> int:
        """Return the number that the next new run of the home gets."""
        return 1 + max((entry.number for entry in self.runs), default=0)

    def having(self, entry: Entry, *, present: int | None) -> Index:
        """Return a new index in which `entry` is added, or replaces the entry of the same number.

        The run with the number `present` is the present one of the new index, which lists no stray files.
        """
        runs = {one.number: one for one in (*self.runs, entry)}
        return Index(runs=tuple(runs.values()), present=present)

    @classmethod
    def load(cls, home: Home) -> Self | None:
        """Read the index of runs from the home's `runs.json`. Return None if the home has no such file.

        Raises:
            ConfigError: the file is damaged, or a later release wrote it.
        """
        path = home.run_index
        if not exists(path):
            return None
        values = RUNS.content(read_json(path, RECORD_FILE_BYTES_MAX, "make it readable", _REMEDY), path)
        try:
            return check(cls, values, path)
        except ConfigError as error:
            raise ConfigError(f"{path}: damaged", remedy=_REMEDY, code="home.run-index-damaged") from error

    def save(self, home: Home) -> None:
        """Write this index to the home's `runs.json`, atomically and durably."""
        text = dump_json({"version": RUNS.version, **self.model_dump()}, indent=2) + "\n"
        replace_file(home.run_index, lambda fd: write_all(fd, text.encode()))
