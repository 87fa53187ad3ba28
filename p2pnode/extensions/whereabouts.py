"""Says where a thread spends its time, so that a status can name the code that holds training up."""

import sys
import threading
from collections.abc import Iterable
from pathlib import Path
from traceback import walk_stack
from types import FrameType

from p2pnode.extensions.user_code import is_own_file

_ACTIVITIES = {
    "p2pnode.system.streams.": "a print to a paused terminal or a full pipe",
    "torch.utils.data.": "the data loader",
    "p2pnode.training.datasets.read_ahead.": "the data loader",
    "p2pnode.training.datasets.samples.": "the data loader",
    "p2pnode.node.runtime.worker._call_back": "the callback on_step",
    "p2pnode.system.files.": "a write to the disk",
}
"""A thread is in such an activity if the module and name of one of its running functions begin like this."""

_SERVES_THE_NODE = "p2pnode.loop.background."
"""A script that has called into these modules works or waits for the node, so its own line holds nothing up."""


def whereabouts(thread: int | None, helpers: Iterable[int | None] = ()) -> str | None:
    """Returns a thread's activity and the user's innermost line, as in "the data loader, at task.py:12 in __getitem__".

    The result is None if the thread is in other code. If it waits there, the `helpers` are described in its place.
    """
    frames = sys._current_frames()
    waits = thread in frames and frames[thread].f_code.co_filename == threading.__file__
    threads = (thread, *helpers) if waits else (thread,)
    return next(filter(None, (_describe(frames[each]) for each in threads if each in frames)), None)


def named_threads(prefix: str) -> list[int | None]:
    """Returns the ids of the threads whose names begin with this prefix, as those of one executor do."""
    return [thread.ident for thread in threading.enumerate() if thread.name.startswith(prefix)]


def _describe(innermost: FrameType) -> str | None:
    activity = line = ""
    for frame, number in walk_stack(innermost):
        code = frame.f_code
        name = f"{frame.f_globals.get('__name__')}.{code.co_name}"
        if name.startswith(_SERVES_THE_NODE):
            break
        activity = activity or next((text for start, text in _ACTIVITIES.items() if name.startswith(start)), "")
        if not line and is_own_file(code.co_filename):
            line = f"{Path(code.co_filename).name}:{number} in {code.co_name}"
    return f"{activity or 'your code'}, at {line}" if line else activity or None
