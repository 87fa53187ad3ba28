"""Crashes a command, or fills its disk, at its n-th change of a home. A seed so chooses the moment, and no clock."""

import errno
import os
import signal
import sys
from dataclasses import dataclass
from functools import partial

STRUCK = "[the fault strikes]"
"""In the output of a command that has met its fault."""

_NAMES_FOLDER_AT = {"os.rename": 2, "os.remove": 1, "os.rmdir": 1, "os.mkdir": 2}
"""Audit events that change a folder, and which argument is the descriptor at which their path begins."""


@dataclass
class Fault:
    """`kind` is "crash" or "full disk". So many `changes` of the home succeed first."""

    kind: str
    home: str
    changes: int

    def meet(self, path, kill, *, grows):
        if not f"{path}/".startswith(f"{self.home}/") or not (grows or self.kind == "crash"):
            return
        self.changes -= 1
        if self.changes == -1:
            print(STRUCK, file=sys.stderr, flush=True)
            if self.kind == "crash":
                kill()
        if self.changes < 0:  # a thread outlives `kill`, but changes no file any more
            number = errno.EIO if self.kind == "crash" else errno.ENOSPC
            raise OSError(number, os.strerror(number), path)


def watch_files(present, kill):
    """For the rest of this process, let each change of a file meet the fault that `present()` gives, if any."""

    def audit(event, arguments):
        if (event != "open" and event not in _NAMES_FOLDER_AT) or (fault := present()) is None:
            return
        if isinstance(arguments[0], int):
            return
        path = os.fsdecode(arguments[0])
        if event != "open":
            folder = arguments[_NAMES_FOLDER_AT[event]]
            path = path if folder in (None, -1) else f"{_path_of(folder)}/{path}"
            fault.meet(path, kill, grows=event == "os.mkdir" and not os.path.lexists(path))
        elif arguments[2] & (os.O_CREAT | os.O_TRUNC):
            fault.meet(path, kill, grows=not os.path.lexists(path))

    def write(real, fd, *arguments):
        if (fault := present()) is not None:
            fault.meet(_path_of(fd), kill, grows=True)
        return real(fd, *arguments)

    sys.addaudithook(audit)
    os.write, os.pwrite = partial(write, os.write), partial(write, os.pwrite)


def _path_of(fd):
    return os.readlink(f"/proc/self/fd/{fd}")  # noqa: PTH115  pathlib is slower than the write


if __name__ == "__main__":  # KIND HOME CHANGES, and the words of a command
    from p2pnode.__main__ import main

    own = Fault(sys.argv[1], sys.argv[2], int(sys.argv[3]))
    del sys.argv[1:4]
    watch_files(lambda: own, lambda: os.kill(os.getpid(), signal.SIGKILL))
    main()
