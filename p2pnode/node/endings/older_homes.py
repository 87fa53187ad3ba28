"""Infers the state of a run that has no record, because an earlier release has run it.

Such a run has any failure at its end in its result. An earlier failure is only in the home's log, and lasts until the
node takes part in the run again. These releases did not tell a death from a stop, or a removal from a finish.
"""

from contextlib import suppress
from functools import lru_cache
from pathlib import Path

from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import Home
from p2pnode.node.endings.states import RunRecord
from p2pnode.storage.homes.run_files import about


def inferred_record(files: Home, genesis: Genesis | None, *, has_result: bool, is_present: bool) -> RunRecord:
    """Returns the record that the files of a run imply. `is_present` says whether the node ran it last."""
    if has_result:
        with suppress(OSError):
            cause, since = str(about(files.result).get("failure") or "") or None, files.result.stat().st_mtime
            steps = 0 if genesis is None else genesis.training.steps
            return RunRecord(state="failed" if cause else "finished", since=since, cause=cause, result_steps=steps)
    if is_present and (process := files.lock_owner_pid()) is not None and process.isdecimal():
        return RunRecord(state="running", process=int(process))
    if genesis is not None:
        from p2pnode.monitoring.run_warnings import networks_of

        with suppress(OSError):
            log = files.log.stat()
            return _of_log(
                files.log, (log.st_size, log.st_mtime_ns), frozenset(networks_of(files, genesis)), is_present
            )
    return RunRecord()


@lru_cache(256)
def _of_log(log: Path, _version: tuple[int, int], networks: frozenset[str], is_present: bool) -> RunRecord:
    """Searches the log once for each of its versions, because it may have millions of lines and `top` asks often."""
    from p2pnode.monitoring.log import OPENED, STARTED, events_in, finding_of, read_log

    cause = refusal = ours = None
    for line in events_in(line for line in read_log(log) if '"error"' in line or OPENED in line or STARTED in line):
        if (event := line.get("event")) in (OPENED, STARTED):
            was_unnamed, ours = ours is None, str(line.get("network")) in networks
            if was_unnamed or (ours and event == STARTED):
                cause = refusal = None
        elif ours is not False and (found := finding_of(line)) is not None:
            if event in ("failed", "halted"):
                cause, refusal = found.message, None
            elif event == "refused":
                refusal = found.message
    # A log that names no network has lost the start of a long run, which is the present one.
    if ours is None and not is_present:
        return RunRecord()
    return RunRecord(state="stopped" if cause is None else "failed", cause=cause, refusal=refusal)
