"""Moves a home to another machine by one file, so that its node never signs in two places.

The file is a ZIP archive. `move` holds back its end, without which nobody can read it, until the home is retired.
`unpack` keeps the new home retired until the file is used up. So at any moment, also after a crash or a power cut, at
most one of home and file can come to sign, and the same command finishes the work.

Nothing can prevent two copies of the file on two machines. If both run, they prove each other Byzantine.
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
from p2pnode.system.files import UNFINISHED, flush, make_folder, replace_file, sync, write_all
from p2pnode.system.formats import HOME

_TOKEN_BYTES = 16
_CHUNK_BYTES = 2**20

_RECEIPT = b"This p2pnode home was unpacked."
"""First line of what replaces an unpacked file. The mark of the new home and its path follow."""

_RECEIPT_BYTES_MAX = 8192


class _Output:
    """What `ZipFile` writes, of which `end` can be held back."""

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
    """Write the whole home to a new file, and retire the home. The node must be stopped; its key may stay sealed.

    Raises:
        ConfigError: if the node runs, the home has moved, or the file exists or would show others the key.
        DiskError: if a disk fails.
    """
    with home.lock(retired=True):
        if home.moved.exists():
            if not _can_finish(home, file):
                home.require_active()
        elif not home.journal.exists() or not home.key.exists():
            raise ConfigError(
                f"{home.path}: no key and journal", remedy="name the home of a node", code="home.incomplete"
            )
        elif file.exists():
            raise ConfigError(f"{file}: exists", remedy="choose another name", code="file.exists")
        if not file.exists():
            _pack(home, file)
        with disk_errors(home.key):
            home.key.unlink()
            sync(home.path)


def unpack(file: Path, home: Home) -> None:
    """Make a home of the file that `move` wrote, and use up the file. The folder must be new, or that of the old home.

    Raises:
        ConfigError: if the file was unpacked, is damaged, or another process unpacks it; or if the folder is in use.
        DiskError: if a disk fails.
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
    """Whether an interrupted move to this file can go on. If the file is gone, somebody may have taken it away."""
    retirement = home.retirement()
    if not home.key.exists() or retirement is None or retirement[1] != str(file.absolute()):
        return False
    if not file.exists():
        return _unfinished(file).exists()
    with file.open("rb") as source, suppress(ConfigError), _opened(source, file) as archive:
        return _token(archive) == retirement[0]
    return False


def _pack(home: Home, file: Path) -> None:
    unfinished = _unfinished(file)
    with disk_errors(unfinished):
        fd = os.open(unfinished, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
        try:
            with suppress(OSError):  # some disks have no modes
                os.fchmod(fd, 0o600)
            _write_archive(home, file, fd)
        except BaseException:
            if not home.moved.exists():
                unfinished.unlink()  # it has the key
            raise
        finally:
            os.close(fd)
        unfinished.replace(file)
        sync(file.parent)


def _write_archive(home: Home, file: Path, fd: int) -> None:
    """Write all but the end, retire the home, and write the end."""
    if os.fstat(fd).st_mode & 0o077 and not is_sealed(home.key):
        raise ConfigError(
            f"{file}: others could read the key there",
            remedy="`p2pnode seal` it, or choose another disk",
            code="archive.exposes-key",
        )
    output, token = _Output(fd), secrets.token_hex(_TOKEN_BYTES)
    with ZipFile(cast(IO[bytes], output), "w", strict_timestamps=False) as archive:
        for path in sorted(home.path.rglob("*")):
            if path.is_file() and path not in _left_out(home) and path.suffix != UNFINISHED:
                archive.write(path, path.relative_to(home.path))
        archive.comment = token.encode()
        output.end = bytearray()
    flush(fd)
    sync(file.parent)
    home.retire(token, file)
    write_all(fd, bytes(output.end))
    flush(fd)


def _left_out(home: Home) -> tuple[Path, ...]:
    """What counts only on this machine."""
    return home.pid, home.admin, home.recent, home.moved


@contextmanager
def _locked(file: Path) -> Iterator[IO[bytes]]:
    """The file, which no other process unpacks."""
    try:
        source = file.open("r+b" if os.access(file, os.W_OK) else "rb")  # NFS locks only what is open for writing
    except OSError as error:
        raise ConfigError(
            f"{file}: {error.strerror}", remedy="name a file that `p2pnode move` wrote", code="archive.unreadable"
        ) from error
    with source:
        free = False
        with suppress(BlockingIOError):
            fcntl.flock(source, fcntl.LOCK_EX | fcntl.LOCK_NB)
            free = os.path.samestat(os.fstat(source.fileno()), file.stat())  # else it was unpacked meanwhile
        if not free:
            raise ConfigError(
                f"{file}: another process unpacks it", remedy="run the home that it makes", code="archive.in-use"
            )
        yield source


@contextmanager
def _opened(source: IO[bytes], file: Path) -> Iterator[ZipFile]:
    """The archive in a file. A damaged one raises ConfigError, wherever it is read."""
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
    """`move` does not compress, so a home takes no more disk than its file."""
    if sum(entry.file_size for entry in archive.infolist()) > size:
        raise BadZipFile("it unpacks to more than its own size")


def _mark(home: Home) -> str:
    """What names the move that retired this home; empty for a home in use."""
    retirement = home.retirement()
    return "" if retirement is None else retirement[0]


def _token(archive: ZipFile) -> str:
    if len(archive.comment) != 2 * _TOKEN_BYTES:
        raise BadZipFile("not a home")
    return archive.comment.decode()


def _claim(home: Home, token: str, file: Path) -> str:
    """Take a new folder for this archive, or one that belongs to it, and keep it retired until it is complete.

    Returns its mark. No other folder has this one, so no other becomes a home by the receipt.
    """
    if not _mark(home).startswith(token):
        if home.path.exists() and any(path.suffix != UNFINISHED for path in home.path.iterdir()):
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
    with disk_errors(home.moved):
        home.moved.unlink()
        sync(home.path)


def _unfinished(file: Path) -> Path:
    return file.with_name(file.name + UNFINISHED)
