"""Keeps a node's last status in its home, so that every view can show a run whose node has stopped, failed or died.

The node saves it at intervals and when it stops. It never depends on the file, and a damaged one counts as missing.
"""

import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Self

from blake3 import blake3

from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import Home
from p2pnode.errors import DiskError
from p2pnode.legacy.formats import Format
from p2pnode.node.endings.record import read_record
from p2pnode.node.endings.states import RunRecord
from p2pnode.outputs.result import ResultJson, as_result
from p2pnode.outputs.status import StatusJson, as_status
from p2pnode.storage.homes.model_record import KeptScore, ending_of
from p2pnode.storage.homes.run_files import about, genesis_in
from p2pnode.storage.homes.runs import Runs
from p2pnode.system.files import replace_file, write_all
from p2pnode.system.json_text import dump_json

LAST_STATUS = Format("last status")

BYTES_PER_S_MAX = 4096
"""A running node writes no more to this file on average. So it saves a large status less often."""


@dataclass(frozen=True, slots=True)
class LastStatus:
    """What a node knew at one moment.

    Args:
        at: that moment, in seconds since 1970.
        beyond: the keys of a result that a status lacks or shortens, such as all scores.
    """

    at: float
    status: StatusJson
    beyond: Mapping[str, object]

    def save(self, home: Home, genesis: Genesis) -> float:
        """Writes the file, unless the disk fails. Returns the seconds that should pass before the next one."""
        content = {"run": genesis.first_network.hex(), "at": self.at, "status": self.status, "beyond": self.beyond}
        data = dump_json({"version": LAST_STATUS.version, **content, "checksum": _checksum(content)}).encode()
        with suppress(DiskError):
            replace_file(home.last_status, lambda fd: write_all(fd, data))
        return len(data) / BYTES_PER_S_MAX

    @classmethod
    def load(cls, files: Home, genesis: Genesis) -> Self | None:
        """Returns None if the file is missing, damaged or of another run.

        Raises:
            NewerFormat: if a later release wrote it.
        """
        content = LAST_STATUS.content(about(files.last_status), files.last_status)
        if content.get("run") != genesis.first_network.hex() or content.pop("checksum", None) != _checksum(content):
            return None
        return cls(content["at"], as_status(content["status"]), content["beyond"])

    def marked(self, record: RunRecord) -> StatusJson:
        """Returns the status with its age, and with what the run's record says about the time since."""
        error = record.last_error
        return {
            **self.status,
            "finished": record.has_result,
            "failure": record.failure,
            "run_state": record.state,
            "script_state": None if record.script is None else record.script.state,
            "last_known": {
                "at": round(self.at, 3),
                "seconds": round(max(0.0, time.time() - self.at), 3),
                "error": None if error is None else error.message,
            },
        }

    @property
    def result(self) -> ResultJson:
        """Returns the keys of a result that are known before the run's end. The two types name them alike."""
        return as_result({**self.status, **self.beyond})


def last_known(home: Home) -> tuple[StatusJson, LastStatus] | None:
    """Returns the last status of the home's present run, marked as such, and its source. It is None without one.

    Raises:
        ConfigError: if a later release wrote the home's files.
    """
    if (genesis := genesis_in(home.genesis)) is None or (run := Runs(home).of(genesis)) is None:
        return None
    record, last = read_record(home), LastStatus.load(run.files, genesis)
    if last is None:
        return None
    status: StatusJson = {**last.marked(record), "steps": genesis.training.steps}
    if record.has_result and (ending := ending_of(run.files)) is not None and ending.score != KeptScore():
        status["loss"], status["accuracy"] = ending.score.loss, ending.score.accuracy
        status["evaluated_step"], status["is_kept"] = ending.round, ending.round < status["step"]
    return status, last


def _checksum(content: Mapping[str, object]) -> str:
    return blake3(dump_json(content).encode(errors="backslashreplace")).hexdigest()
