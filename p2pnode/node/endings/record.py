"""Writes and reads the record of a run. No other module touches its file.

The file is named after the run's first network, and never moves. So a start can be recorded before the home has
entered the run. A process cannot record its own death: the reader reports it if the record says "running", and that
process no longer holds its lock.
"""

import errno
import os
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import TypedDict, Unpack

from p2pnode.config.genesis import Genesis
from p2pnode.config.settings import check
from p2pnode.config.site.home import Home, RunHome
from p2pnode.errors import ConfigError, DiskError, disk_errors
from p2pnode.legacy.formats import Format, NewerFormat
from p2pnode.legacy.logs import logged_state
from p2pnode.node.endings.states import RunRecord, ScriptRecord
from p2pnode.outputs.status import RunStateJson
from p2pnode.storage.homes.home_files import write
from p2pnode.storage.homes.run_files import about, genesis_in
from p2pnode.storage.homes.runs import Runs
from p2pnode.system.files import exists, flush, write_all
from p2pnode.system.json_text import dump_json
from p2pnode.system.user_files import RECORD_FILE_BYTES_MAX, read_json

STATE = Format("state")

TEXT_MAX = 10_000
"""The record keeps so many characters of a cause. The text of an exception may have any length."""

_BLOCK_BYTES = 512
"""The unit of `st_blocks`."""

_writing = threading.RLock()


class Changes(TypedDict, total=False):
    """The fields of `RunRecord` that a writer may set."""

    state: RunStateJson
    since: float | None
    cause: str | None
    refusal: str | None
    result_steps: int | None
    process: int | None
    script: ScriptRecord | None
    script_due: bool


def read_record(files: Home, genesis: Genesis | None = None) -> RunRecord:
    """Returns the state of a run. The node may be running.

    Args:
        files: the files of one run, or a whole home.
        genesis: chooses the run of a whole home. By default, it is the run of the home's own genesis.

    Raises:
        ConfigError: if the index of runs is damaged, or a later release wrote it or the record.
    """
    home = Home(files.path)
    genesis = genesis or genesis_in(files.genesis)
    run = None if genesis is None else Runs(home).of(genesis)
    if run is not None and not isinstance(files, RunHome):
        files, genesis = run.files, run.genesis or genesis
    has_begun = run is not None or genesis is None or isinstance(files, RunHome)
    is_present = run is not None and run.present
    while True:
        stored = None if genesis is None else _stored(home, genesis)
        ended = _of_result(files, genesis) if has_begun else None
        if genesis is None:
            return ended or RunRecord()
        if stored is None:
            from p2pnode.monitoring.run_warnings import networks_of

            networks = frozenset(networks_of(files, genesis))
            return ended or RunRecord.model_validate(logged_state(files.log, networks, is_present=is_present))
        found = stored
        if stored.result_steps != (None if ended is None else ended.result_steps):
            # The run has got more steps, or a crash came between the two files.
            found = ended or (_of_lock(home) if is_present else RunRecord())
            found = found.model_copy(update={"script": stored.script, "script_due": stored.script_due})
        found = _with_deaths(found, home, may_run=is_present or _is_given(home, genesis))
        # A process may have recorded its end, and released its lock, since the record was read.
        if found == stored or _stored(home, genesis) == stored:
            return found


def write_record(home: Home, genesis: Genesis, *, is_last: bool = False, **changes: Unpack[Changes]) -> RunRecord:
    """Changes these fields in the record of the run of this genesis, durably, and returns the new record.

    `is_last` says that the process ends. Such a record is also written to a full disk, which may be what it reports.

    Raises:
        ConfigError: as `read_record`.
        DiskError: if the disk fails.
    """
    with _writing:
        before = read_record(home, genesis)
        since = before.since if changes.get("state", before.state) == before.state else None
        shortened = {name: _shortened(text) for name, text in changes.items() if isinstance(text, str)}
        record = before.model_copy(update={"since": since or time.time(), **changes, **shortened})
        if record != _stored(home, genesis):
            _store(home, genesis, record, is_last=is_last)
        return record


def write_missing_records(home: Home) -> None:
    """Stores the state that `read_record` infers for each run without a record, while the log still tells it.

    The caller holds the home's lock. It is safe to repeat the call, also after a crash. It raises as `write_record`.
    """
    with _writing:
        for run in Runs(home).all:
            if not run.entry.deleted and run.genesis is not None and not exists(home.state_of(run.genesis)):
                _store(home, run.genesis, read_record(run.files, run.genesis))


def _store(home: Home, genesis: Genesis, record: RunRecord, *, is_last: bool = False) -> None:
    path, text = home.state_of(genesis), dump_json({"version": STATE.version, **record.model_dump()}, indent=2) + "\n"
    try:
        write(home, path, text)
    except DiskError as error:
        is_full = getattr(error.__cause__, "errno", None) in (errno.ENOSPC, errno.EDQUOT)
        if not (is_last and is_full and _overwrite(path, text.encode())):
            raise


def _overwrite(path: Path, data: bytes) -> bool:
    """Writes into the blocks that a file has already, which needs no free one. Returns False if they are too few."""
    with disk_errors(path), path.open("rb+", buffering=0) as file:
        found = os.fstat(file.fileno())
        if fits := len(data) <= _BLOCK_BYTES * found.st_blocks:
            write_all(file.fileno(), data.ljust(found.st_size))
            flush(file.fileno())
        return fits


def _stored(home: Home, genesis: Genesis) -> RunRecord | None:
    """Returns None if the file is missing or damaged."""
    path = home.state_of(genesis)
    try:
        return check(RunRecord, STATE.content(read_json(path, RECORD_FILE_BYTES_MAX, "", ""), path), path)
    except NewerFormat:
        raise
    except ConfigError:
        return None


def _of_result(files: Home, genesis: Genesis | None) -> RunRecord | None:
    """Returns the record that a run's result implies, or None if the run has no result."""
    with suppress(OSError):
        since, cause = files.result.stat().st_mtime, str(about(files.result).get("failure") or "") or None
        steps = 0 if genesis is None else genesis.training.steps
        return RunRecord(state="failed" if cause else "finished", since=since, cause=cause, result_steps=steps)
    return None


def _of_lock(home: Home) -> RunRecord:
    """Returns the record of an unfinished present run, which is running if a process holds the home's lock."""
    process = home.lock_owner_pid() or ""
    return RunRecord(state="running", process=int(process)) if process.isdecimal() else RunRecord()


def _is_given(home: Home, genesis: Genesis) -> bool:
    """Returns whether the home's own genesis is of this run, so that a node that starts will enter it."""
    given = genesis_in(home.genesis)
    return given is not None and given.first_network == genesis.first_network


def _with_deaths(record: RunRecord, home: Home, *, may_run: bool) -> RunRecord:
    """Returns the record with "died" in place of each "running" whose process is gone."""
    if (script := record.script) is not None and script.state == "running":
        if may_run and home.for_script().lock_owner_pid() is not None:
            return record
        record = record.model_copy(update={"script": script.model_copy(update={"state": "died"})})
    if record.state == "running" and not (may_run and home.lock_owner_pid() == str(record.process)):
        return record.model_copy(update={"state": "died", "since": None, "process": None})
    return record


def _shortened(text: str) -> str:
    """Returns a text that JSON can hold. A long one keeps its end too, which has the place and the remedy."""
    text = text.encode(errors="backslashreplace").decode()
    return text if len(text) <= TEXT_MAX else f"{text[: TEXT_MAX // 2]} … {text[-TEXT_MAX // 2 :]}"
