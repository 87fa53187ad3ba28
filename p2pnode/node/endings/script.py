"""Records how the user's script ends. Only the process that has started it sees every ending, such as a kill."""

from collections.abc import Callable

from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import Home
from p2pnode.errors import EXIT_GOOD, ConfigError
from p2pnode.node.endings.record import Changes, read_record, write_record
from p2pnode.node.endings.states import RunRecord, ScriptRecord, is_stop
from p2pnode.outputs.status import ScriptStateJson


def record_script(
    home: Home, genesis: Genesis, command: str, run: Callable[[], int], was_stopped: Callable[[], bool]
) -> ScriptRecord:
    """Runs a script for the run of this genesis, and returns how it has ended.

    The run is running from the script's first line on. If the script fails before its node has a result, the run has
    failed. A cause that the node has recorded stays, because it says more than an exit code.

    Args:
        run: runs the script, and returns its exit code as a shell would.
        was_stopped: returns whether the script was told to end. Its exit code then says nothing: Lightning exits with
            0 after SIGTERM, and with 1 after Ctrl-C.

    Raises:
        ConfigError: if another command runs a script in this home, or this script cannot start.
        DiskError: if the disk fails.
    """
    before = read_record(home, genesis)
    as_before: Changes = {"state": before.state, "cause": before.cause}
    with home.for_script().lock():
        begins: Changes = {} if before.has_result else {"state": "running", "cause": None, "process": None}
        write_record(
            home, genesis, **begins | {"refusal": None, "script": ScriptRecord(command=command, state="running")}
        )
        try:
            code = run()
        except ConfigError as error:
            write_record(home, genesis, **as_before | {"refusal": str(error), "script": before.script})
            raise
        record = read_record(home, genesis)
        has_joined = record.script is not None and record.script.has_joined
        state = "stopped" if was_stopped() else _state(code, record, has_joined=has_joined)
        script = ScriptRecord(command=command, state=state, exit_code=code, has_joined=has_joined)
        changes: Changes = {"script": script, "process": None}
        if state == "finished" and not has_joined and record.refusal is None:  # It has done nothing, as with --help.
            changes |= {**as_before, "script": before.script}
        elif record.has_result:
            changes["script_due"] = record.script_due and not (state == "finished" and has_joined)
        elif record.refusal is not None:
            changes |= as_before
        elif record.state != "failed":
            changes |= (
                {"state": "failed", "cause": script.description} if script.state == "failed" else {"state": "stopped"}
            )
        write_record(home, genesis, **changes)
    return script


def _state(code: int, record: RunRecord, *, has_joined: bool) -> ScriptStateJson:
    """Returns the state of a script that `p2pnode run` has not stopped. A signal may still have reached it directly."""
    if code == EXIT_GOOD:
        return "stopped" if has_joined and record.state == "stopped" else "finished"
    return "stopped" if is_stop(code) else "failed"
