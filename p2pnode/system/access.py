"""Explains why this process may not read a file, so that no command calls such a file missing or damaged.

A remedy never opens a file to all users. It offers the file's group for data, and only the owner for secrets.
"""

import errno
import os
import shlex
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from p2pnode.errors import ConfigError

DENIED = os.strerror(errno.EACCES)

_OF_A_HOME = 0o700
"""Every home has this mode, and one cannot look inside to tell it from another folder. So none of them is opened."""


def denial(path: Path, *, private: bool = False) -> str | None:
    """Returns the remedy if this process may not read `path`, or None if it may, or if the file is missing.

    The remedy names the file or folder that blocks the way, with its owner, group and mode, and this process's user.

    Args:
        private: true for a home or a secret, which no group should read.
    """
    if (blocker := _blocker(path)) is None:
        return None
    found, user, groups = blocker.stat(), os.geteuid(), sorted({os.getegid(), *os.getgroups()})
    is_folder = stat.S_ISDIR(found.st_mode)
    needed = os.R_OK if not is_folder else os.X_OK | os.R_OK * (blocker == path)
    of_owner, of_group, of_others = (found.st_mode >> shift & needed == needed for shift in (6, 3, 0))
    is_owner, is_in_group = found.st_uid == user, found.st_gid in groups
    rights = f"{'rx' if is_folder else 'r'} {shlex.quote(str(blocker))}"
    if of_owner if is_owner else of_group if is_in_group else of_others:
        advice = "check its access list, and security policies such as SELinux, since its mode allows the access"
    elif is_owner:
        advice = f"run `chmod u+{rights}`"
    elif private or found.st_mode & 0o777 == _OF_A_HOME:
        advice = f"run the command as user {found.st_uid}"
    else:
        steps = [f"let its owner run `chmod g+{rights}`"] * (not of_group)
        steps += [f"give this process the group {found.st_gid}"] * (not is_in_group)
        advice = ", and ".join(steps)
    return (
        f"{advice}. {blocker} has owner {found.st_uid}, group {found.st_gid} and mode "
        f"{stat.S_IMODE(found.st_mode):03o}; this process has user {user} and "
        f"group{'s' * (len(groups) > 1)} {', '.join(map(str, groups))}"
    )


def require_access(path: Path, *, code: str, private: bool = False) -> None:
    """Raises a ConfigError with this code if this process may not read `path`. A missing file passes.

    Call it when a read has failed, before you blame the file. It does not trust that error, because some libraries
    report a forbidden file as missing. `private` is as in `denial`.
    """
    if (remedy := denial(path, private=private)) is not None:
        raise ConfigError(f"{path}: {DENIED}", remedy=remedy, code=code)


@contextmanager
def access_errors() -> Iterator[None]:
    """Turns a PermissionError in the block into a ConfigError, if it names a file that this process may not read.

    Even `files.exists` raises that error inside a forbidden folder. Other errors pass unchanged.
    """
    try:
        yield
    except PermissionError as error:
        if isinstance(error.filename, str | Path):
            require_access(Path(error.filename), code="file.unreadable")
        raise


def _blocker(path: Path) -> Path | None:
    """Returns `path` if it is unreadable, or the folder above it that this process may not enter, or else None."""
    try:
        is_folder = stat.S_ISDIR(path.stat().st_mode)
    except PermissionError:
        # Nothing inside the blocking folder is visible, so it is the innermost one that is.
        return next(filter(os.path.exists, Path(os.path.realpath(path)).parents))
    except OSError, ValueError:
        return None
    return None if os.access(path, os.R_OK | os.X_OK * is_folder) else path
