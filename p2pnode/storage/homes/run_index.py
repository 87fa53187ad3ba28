"""`runs.json`: the numbers of a home's runs, and the run to which the files at the top of the home belong."""

from typing import Annotated, Self

from pydantic import Field, PositiveInt, model_validator

from p2pnode.config.genesis import Digest, Genesis
from p2pnode.config.settings import Settings, check
from p2pnode.config.site.home import Home
from p2pnode.errors import ConfigError
from p2pnode.system.files import replace_file, write_all
from p2pnode.system.formats import RUNS
from p2pnode.system.json_text import dump_json
from p2pnode.system.user_files import RECORD_FILE_BYTES_MAX, read_json

_REMEDY = "delete it; the node makes it again from the folders of the runs"


class Entry(Settings):
    """One run.

    Args:
        number: from 1. It never changes.
        network: the hash of the network with which the run began; None if no file of an old home names it.
        began: seconds since the epoch; None if an earlier release began the run.
        overwritten: whether an earlier release let another run overwrite the files from which this one resumes.
        deleted: whether the owner deleted the run.
    """

    number: PositiveInt
    network: Digest | None
    began: Annotated[int, Field(ge=0, lt=2**37)] | None = None
    overwritten: bool = False
    deleted: bool = False

    def is_of(self, genesis: Genesis) -> bool:
        """Whether this genesis began the run, or continues it. An old home may know only the run's last network."""
        return self.network in (genesis.first_network.hex(), genesis.network.hex())


class Index(Settings):
    """All runs of a home.

    Args:
        present: the run whose files are at the top of the home.
        strays: the files there that belong to other runs, with their numbers. Only a migration has any.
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
        return 1 + max((entry.number for entry in self.runs), default=0)

    def having(self, entry: Entry, *, present: int | None) -> "Index":
        """This index with a new or changed entry."""
        runs = {one.number: one for one in (*self.runs, entry)}
        return Index(runs=tuple(runs.values()), present=present)

    @classmethod
    def load(cls, home: Home) -> Self | None:
        """The index of a home; None if it has none.

        Raises:
            ConfigError: if the file is damaged, or a later release wrote it.
        """
        path = home.run_index
        if not path.exists():
            return None
        values = RUNS.content(read_json(path, RECORD_FILE_BYTES_MAX, "make it readable", _REMEDY), path)
        try:
            return check(cls, values, path)
        except ConfigError as error:
            raise ConfigError(f"{path}: damaged", remedy=_REMEDY, code="home.run-index-damaged") from error

    def save(self, home: Home) -> None:
        text = dump_json({"version": RUNS.version, **self.model_dump()}, indent=2) + "\n"
        replace_file(home.run_index, lambda fd: write_all(fd, text.encode()))
