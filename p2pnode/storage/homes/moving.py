"""This module moves a home to another machine by way of one file, so that its node never signs in two places.

The file is a ZIP archive, which nobody can read without its end. `move` holds back this end until the old home is
retired, which means marked so that no node runs in it. `unpack` keeps the new home retired until it has replaced the
archive by a receipt. So at any moment, also after a crash or a power cut, at most one copy of the home can come to
sign. Running the same command again finishes interrupted work.

Nothing can prevent a user from unpacking two copies of the file on two machines. If both nodes run, their conflicting
signatures prove the member Byzantine.
"""

import fcntl
import os
import secrets
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import IO, cast
from zipfile import BadZipFile, ZipFile

from p2pnode.config.identity.keys import is_sealed
from p2pnode.config.site.home import Home
from p2pnode.errors import ConfigError, disk_errors
from p2pnode.legacy.formats import HOME
from p2pnode.system.access import require_access
from p2pnode.system.files import UNFINISHED, exists, flush, is_file, make_folder, replace_file, sync, write_all

_TOKEN_BYTES = 16
_CHUNK_BYTES = 2**20

_RECEIPT = b"This p2pnode home was unpacked."
"""This is the first line of the receipt, the small file that replaces an archive once it is unpacked. The next two
lines hold the random mark and the path of the new home.
"""

_RECEIPT_BYTES_MAX = 8192


class _Output:
    """This is the stream to which `ZipFile` writes an archive. It can hold back the archive's last bytes.

    Bytes go to the file descriptor until `end` is set to a bytearray. From then on they are collected there.
    """

    def __init__(self, fd: int) -> None:
        self._fd = fd
        self.end: bytearray | None = None

    def write(self, data: bytes) -> int:
        if self.end is None:
            write_all(self._fd, data)
        else:
            self.end += data
        return len(data)

    def flush(self) -> None: ...


def move(home: Home, file: Path) -> None:
    """Pack the whole home into the new archive `file`, retire the home so that no node runs in it, and delete its key.

    The node must be stopped. An encrypted key stays encrypted, so no passphrase is needed.

    Raises:
        ConfigError: the node runs, the folder is no home or has moved already, the file exists, or other users could
            read an unencrypted key in the file.
        DiskError: a disk fails.
    """
    with home.lock(retired=True):
        if exists(home.moved):
            if not _can_finish(home, file):
                home.require_active()
        elif not exists(home.journal) or not exists(home.key):
            raise ConfigError(
                f"{home.path}: no key and journal", remedy="name the home of a node", code="home.incomplete"
            )
        elif exists(file):
            raise ConfigError(f"{file}: exists", remedy="choose another name", code="file.exists")
        if not exists(file):
            _pack(home, file)
        with disk_errors(home.key):
            home.key.unlink()
            sync(home.path)


def unpack(file: Path, home: Home) -> None:
    """Unpack the archive that `move` wrote into `home`, and replace the archive by a receipt, so that it works only
    once.

    The home's folder must be new or empty, or be the one from which the archive was made.

    Raises:
        ConfigError: the archive is damaged or was unpacked elsewhere, another process is unpacking it, or the folder is
            in use.
        DiskError: a disk fails.
    """
    with _locked(file) as source:
        head, *receipt = source.read(_RECEIPT_BYTES_MAX).split(b"\n")
        if head == _RECEIPT:
            mark, place = map(os.fsdecode, receipt)
            if _mark(home) != mark:
                raise ConfigError(
                    f"{file}: unpacked to {place}",
                    remedy="run that home; two would contradict each other",
                    code="archive.already-unpacked",
                )
            _activate(home)
            return
        with _opened(source, file) as archive:
            mark = _claim(home, _token(archive), file)
            with home.lock(retired=True):
                _extract(archive, home)
                receipt = [_RECEIPT, mark.encode(), os.fsencode(home.path.absolute())]
                replace_file(file, lambda fd: write_all(fd, b"\n".join(receipt)))
                _activate(home)


def _can_finish(home: Home, file: Path) -> bool:
    """Return whether an interrupted move of this home to the archive `file` can safely be completed.

    It cannot if both the archive and its temporary file are gone, because somebody may have taken the archive away.
    """
    retirement = home.retirement()
    if not exists(home.key) or retirement is None or retirement[1] != str(file.absolute()):
        return False
    if not exists(file):
        return exists(_unfinished(file))
    with file.open("rb") as source, suppress(ConfigError), _opened(source, file) as archive:
        return _token(archive) == retirement[0]
    return False


def _pack(home: Home, file: Path) -> None:
    """Write the home's archive under a temporary name, retire the home, and rename the archive to `file`."""
    unfinished = _unfinished(file)
    with disk_errors(unfinished):
        fd = os.open(unfinished, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
        try:
            # Some file systems have no permissions. `_write_archive` refuses those for an unencrypted key.
            with suppress(OSError):
                os.fchmod(fd, 0o600)
            _write_archive(home, file, fd)
        except BaseException:
            if not exists(home.moved):
                # The partial archive may hold the private key.
                unfinished.unlink()
            raise
        finally:
            os.close(fd)
        unfinished.replace(file)
        sync(file.parent)


def _write_archive(home: Home, file: Path, fd: int) -> None:
    """Write the home as a ZIP archive to `fd`, and retire the home just before the archive's last bytes are written.

    The archive is unreadable without these bytes, so there is no moment at which both it and the home can be used.
    """
    if os.fstat(fd).st_mode & 0o077 and not is_sealed(home.key):
        raise ConfigError(
            f"{file}: others could read the key there",
            remedy="`p2pnode seal` it, or choose another disk",
            code="archive.exposes-key",
        )
    output, token = _Output(fd), secrets.token_hex(_TOKEN_BYTES)
    with ZipFile(cast(IO[bytes], output), "w", strict_timestamps=False) as archive:
        for path in sorted(home.path.rglob("*")):
            if is_file(path) and path not in _left_out(home) and path.suffix != UNFINISHED:
                archive.write(path, path.relative_to(home.path))
        archive.comment = token.encode()
        output.end = bytearray()
    flush(fd)
    sync(file.parent)
    home.retire(token, file)
    write_all(fd, bytes(output.end))
    flush(fd)


def _left_out(home: Home) -> tuple[Path, ...]:
    """Return the home's files that an archive leaves out, because they mean something only on this machine."""
    return home.pid, home.script_pid, home.admin, home.recent, home.moved


@contextmanager
def _locked(file: Path) -> Iterator[IO[bytes]]:
    """Open the archive and lock it during the block, so that no other process unpacks it. Yield the open file."""
    try:
        # NFS locks only a file that is open for writing.
        source = file.open("r+b" if os.access(file, os.W_OK) else "rb")
    except OSError as error:
        require_access(file, code="archive.unreadable", private=True)
        raise ConfigError(
            f"{file}: {error.strerror}", remedy="name a file that `p2pnode move` wrote", code="archive.unreadable"
        ) from error
    with source:
        free = False
        with suppress(BlockingIOError):
            fcntl.flock(source, fcntl.LOCK_EX | fcntl.LOCK_NB)
            # If the path now leads to another file, another process has unpacked the archive meanwhile.
            free = os.path.samestat(os.fstat(source.fileno()), file.stat())
        if not free:
            raise ConfigError(
                f"{file}: another process unpacks it", remedy="run the home that it makes", code="archive.in-use"
            )
        yield source


@contextmanager
def _opened(source: IO[bytes], file: Path) -> Iterator[ZipFile]:
    """Yield the ZIP archive in the open file `source`, whose path is `file`.

    Damage to the archive raises ConfigError, also if it is only found while the block reads the archive.
    """
    try:
        with ZipFile(source) as archive:
            HOME.refuse_newer_mark(archive.comment, file)
            _require_size(archive, os.fstat(source.fileno()).st_size)
            yield archive
    except BadZipFile as error:
        raise ConfigError(
            f"{file}: {error}", remedy="finish `p2pnode move`, or copy its file again", code="archive.damaged"
        ) from error


def _require_size(archive: ZipFile, size: int) -> None:
    """Raise BadZipFile if the archive would unpack to more than `size` bytes, the size of its own file.

    `move` does not compress, so a genuine archive passes, and a forged one cannot fill the disk.
    """
    if sum(entry.file_size for entry in archive.infolist()) > size:
        raise BadZipFile("it unpacks to more than its own size")


def _mark(home: Home) -> str:
    """Return the random mark that identifies the move which retired this home, or "" if the home is in use."""
    retirement = home.retirement()
    return "" if retirement is None else retirement[0]


def _token(archive: ZipFile) -> str:
    """Return the random token that identifies the move which wrote this archive. It is the archive's ZIP comment."""
    if len(archive.comment) != 2 * _TOKEN_BYTES:
        raise BadZipFile("not a home")
    return archive.comment.decode()


def _claim(home: Home, token: str, file: Path) -> str:
    """Reserve the home's folder for unpacking the archive with this token, and return a new random mark of the folder.

    The folder must be new or empty, or belong to this archive already. It is retired with the mark, so that no node
    runs in it before it is complete. No other folder has this mark, so the archive's receipt can activate no other
    folder.
    """
    if not _mark(home).startswith(token):
        if exists(home.path) and any(path.suffix != UNFINISHED for path in home.path.iterdir()):
            raise ConfigError(f"{home.path}: not empty", remedy="choose a new folder", code="home.not-empty")
        make_folder(home.path)
    mark = token + secrets.token_hex(_TOKEN_BYTES)
    home.retire(mark, file)
    return mark


def _extract(archive: ZipFile, home: Home) -> None:
    for name in archive.namelist():
        path = home.path / name
        if not path.resolve().is_relative_to(home.path.resolve()):
            raise BadZipFile(f"{name} is outside of the home")
        for folder in reversed(path.relative_to(home.path).parents[:-1]):
            make_folder(home.path / folder)
        with archive.open(name) as source:
            replace_file(path, partial(_copy, source))


def _copy(source: IO[bytes], fd: int) -> None:
    while chunk := source.read(_CHUNK_BYTES):
        write_all(fd, chunk)


def _activate(home: Home) -> None:
    """Let a node run in this home, by durably deleting the file that marks it as retired."""
    with disk_errors(home.moved):
        home.moved.unlink()
        sync(home.path)


def _unfinished(file: Path) -> Path:
    return file.with_name(file.name + UNFINISHED)
