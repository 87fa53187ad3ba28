"""What a node's owner and the running node tell each other about changes of the network, by files of the home.

- **`approved/`**: the changes that the owner wants, one file each, as `ChangeDocument.encoded`. Its name is the hash.
  Commands write it, whether or not the node runs. The node proposes those that nobody has proposed yet, and approves
  the others.
- **`proposals.json`**: the open proposals, as the node last knew them. It replaces the file whenever one changes.

All writes are atomic, and commands may run at once.
"""

import fcntl
import os
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from pathlib import Path

from pydantic import Field

from p2pnode.config.changes import ChangeDocument
from p2pnode.config.settings import Settings, check
from p2pnode.config.site.home import Home
from p2pnode.errors import ConfigError, disk_errors
from p2pnode.legacy.formats import PROPOSALS
from p2pnode.storage.checkpoint import Unusable
from p2pnode.system.files import exists, replace_file, sync, write_all
from p2pnode.system.user_files import RESULTS_BYTES_MAX, read_json

_SUFFIX = ".json"


class Proposal(Settings):
    """A change that some member proposed.

    Args:
        change: what would change.
        approved: names of the members that approve it.
    """

    change: ChangeDocument
    approved: tuple[str, ...] = Field((), strict=False)


class Proposals(Settings):
    """The open proposals that a node knows.

    Args:
        step: where it was when it wrote the file.
        proposals: at most as many as the node keeps.
    """

    step: int
    proposals: tuple[Proposal, ...] = Field((), strict=False)


def approve(home: Home, change: ChangeDocument) -> None:
    """Let the node of this home approve a change, now or when it runs next. Repeatable.

    Raises:
        ConfigError: if there is no such home.
        DiskError: if the disk fails.
    """
    with _locked(home) as folder:
        file = folder / f"{change.digest.hex()}{_SUFFIX}"
        replace_file(file, lambda fd: write_all(fd, change.encoded))
        if os.geteuid() == 0:  # by sudo; the node runs as another user
            owner = home.path.stat()
            for path in (folder, file):
                os.chown(path, owner.st_uid, owner.st_gid)


def approved(home: Home, unusable: Unusable) -> dict[bytes, ChangeDocument]:
    """The changes that the owner approves, of any network, by their hashes.

    Args:
        unusable: called for each damaged file, which is left out.
    """
    changes = {}
    for path in sorted((home.approved).glob(f"*{_SUFFIX}")):
        try:
            change = ChangeDocument.decode(path.read_bytes(), path)
        except FileNotFoundError:  # `forget` was faster
            continue
        except OSError as error:
            unusable(path, error.strerror or str(error))
        except ConfigError as error:
            unusable(path, str(error))
        else:
            changes[change.digest] = change
    return changes


def approved_document(home: Home, prefix: str) -> bytes | None:
    """An encoded change that the owner approves, and whose hash begins with these hexadecimal digits."""
    try:
        return next((path.read_bytes() for path in home.approved.glob(f"{prefix}*{_SUFFIX}")), None)
    except OSError:
        return None


def forget(home: Home, networks: Collection[bytes]) -> None:
    """Remove the owner's approvals of changes of these networks, which have ended.

    Raises:
        DiskError: if the disk fails.
    """
    ended = {network.hex() for network in networks}
    with _locked(home) as folder, disk_errors(folder):
        for digest, change in approved(home, lambda path, why: None).items():
            if change.network in ended:
                (folder / f"{digest.hex()}{_SUFFIX}").unlink()


def save_proposals(home: Home, proposals: Proposals) -> None:
    """Replace what the commands know of the proposals. A power cut may lose it, and the node writes it again.

    Raises:
        DiskError: if the disk fails.
    """
    content = proposals.model_dump_json(indent=2).encode() + b"\n"
    replace_file(home.proposals, lambda fd: write_all(fd, content), durable=False)


def load_proposals(home: Home) -> Proposals | None:
    """The proposals that the home's node knew last; None if it never wrote any.

    Raises:
        ConfigError: if the file is damaged.
    """
    path = home.proposals
    if not exists(path):
        return None
    remedy = "delete it, and the running node writes it again"
    return check(Proposals, PROPOSALS.content(read_json(path, RESULTS_BYTES_MAX, remedy, remedy), path), path)


@contextmanager
def _locked(home: Home) -> Iterator[Path]:
    """The folder of approvals, for one writer at a time: all use the same name for an unfinished file."""
    if not home.path.is_dir():
        raise ConfigError(
            f"home {home.path}: no such folder", remedy="make one with `p2pnode keygen`", code="home.not-found"
        )
    folder = home.approved
    with disk_errors(folder):
        folder.mkdir(mode=0o700, exist_ok=True)
        sync(home.path)
        fd = os.open(folder, os.O_RDONLY)
        try:
            fcntl.flock(fd, fcntl.LOCK_EX)
            yield folder
        finally:
            os.close(fd)
