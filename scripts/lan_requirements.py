"""Brings a site's requirements.txt into the node's image. Only pip reads that file.

    lan_requirements.py gather           writes an archive of the present folder's requirements to standard output
    lan_requirements.py install FOLDER   installs that archive from this folder, or else its requirements.txt

`scripts/lan` gathers in a container that sees only the site's folder, so no link leads to another file of the machine.
The archive has only what the requirements name, and equal files give equal bytes. The Dockerfile installs it.

Both run on the Python of the image's base, which has only pip. pip has no public parser, so this uses its internal one.
"""

import os
import re
import subprocess
import sys
import tarfile
import zipfile
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import BinaryIO
from unittest.mock import patch

from pip._internal.exceptions import PipError
from pip._internal.network.session import PipSession
from pip._internal.req import req_file
from pip._internal.req.constructors import install_req_from_editable, install_req_from_line
from pip._internal.utils.filetypes import is_archive_file
from pip._internal.utils.urls import url_to_path

FILE = "requirements.txt"
ARCHIVE = ".requirements.tar"

MOUNT = Path("/files")
"""The node sees the site's folder here. The build unpacks it here too, so that an editable package is found later."""

_OF_A_PROJECT = ("PKG-INFO", "pyproject.toml", "setup.py")

_COPY_IT = "put a copy of it beside requirements.txt, and name it by a relative path"
_FIND_LINKS = "put the packages into one folder, and name it as in `-f wheels`"


class Refusal(Exception):
    """The requirements cannot go into the image. The arguments are the cause and the remedy."""


@dataclass
class Requirements:
    """What pip finds in a requirements file and in the local files that it includes.

    Args:
        paths: these files, and the local packages that they name.
        by_name: the requirements that come from an index, without their hashes.
        has_hashes: whether pip demands a hash of each package.
    """

    paths: list[Path] = field(default_factory=list)
    by_name: list[str] = field(default_factory=list)
    has_hashes: bool = False


def read(file: Path) -> Requirements:
    """Parses a file without the network. As in pip, the path of a package starts at the present folder."""
    found, content_of = Requirements(), req_file.get_file_content

    def local_content(url: str, session: PipSession, **options: object) -> tuple[str, str]:
        if (path := _local(url)) is None:
            return url, ""
        found.paths.append(_inside(path))
        try:
            return content_of(url, session, **options)
        except UnicodeError as error:
            raise Refusal(f"{path}: pip cannot read its encoding", "save it as UTF-8") from error

    with patch.object(req_file, "get_file_content", local_content):
        lines = [*req_file.RequirementsFileParser(PipSession(), req_file.get_line_parser(None)).parse(str(file), False)]
    for line in lines:
        found.has_hashes |= bool(line.opts.hashes or line.opts.require_hashes)
        for index in filter(None, (line.opts.index_url, *(line.opts.extra_index_urls or ()))):
            if (local := _local(index)) is not None and local.exists():  # pip skips a missing one.
                raise Refusal(f"the build does not get the index {index}", _FIND_LINKS)
        for place in line.opts.find_links or ():
            found.paths += _packages_in(place, Path(line.filename).parent)
        if text := getattr(line, "requirement", None):
            one = install_req_from_editable(text) if line.is_editable else install_req_from_line(text)
            if one.link is None:
                found.by_name += [] if line.constraint else [text]
            elif one.link.is_file and one.match_markers():
                found.paths.append(_project(_inside(Path(one.link.file_path))))
    return found


def _local(url: str) -> Path | None:
    if url.startswith("file:"):
        return Path(url_to_path(url))
    return None if "://" in url else Path(url)


def _inside(path: Path) -> Path:
    """Returns the path from the present folder on. Raises `Refusal` unless it exists in that folder."""
    relative, target = Path(os.path.relpath(path)), Path(os.path.realpath(path))
    if ".." in relative.parts or not target.is_relative_to(Path.cwd()):
        raise Refusal(f"{path} leads out of the node's folder", _COPY_IT)
    if target == Path.cwd():
        raise Refusal(
            "it installs the whole folder, which also has the site's data",
            "move the package into a folder of its own, and name that, as in ./package",
        )
    if not (path.is_file() or path.is_dir()):
        raise Refusal(f"there is no file {relative}", _COPY_IT)
    return relative


def _packages_in(place: str, beside: Path) -> list[Path]:
    """Returns the packages that `--find-links` offers. pip first looks beside the file, and skips a missing place."""
    if (path := _local(place)) is None:
        return []
    path = beside / path if (beside / path).exists() else path
    if path.is_file() and not _is_package(path):
        raise Refusal(f"{path} is no package, and the build follows no page of links", _FIND_LINKS)
    return [_inside(one) for one in (path.iterdir() if path.is_dir() else [path]) if _is_package(one)]


def _is_package(file: Path) -> bool:
    """Returns whether this is a wheel, or an archive of a project's source. Any other archive may hold data."""
    if file.suffix == ".whl" or not is_archive_file(file.name):
        return file.suffix == ".whl"
    try:
        if file.suffix == ".zip":
            with zipfile.ZipFile(file) as zipped:
                names = zipped.namelist()
        else:
            with tarfile.open(file) as archive:
                names = archive.getnames()
    except OSError, EOFError, tarfile.TarError, zipfile.BadZipFile:
        return False
    return any(Path(name).name in _OF_A_PROJECT and len(Path(name).parts) <= 2 for name in names)


def _project(path: Path) -> Path:
    if path.is_dir() and not any((path / name).exists() for name in _OF_A_PROJECT):
        raise Refusal(f"{path} has no pyproject.toml or setup.py", "name the folder of a package")
    return path


def _files_of(path: Path) -> Iterator[Path]:
    """Yields a file, or the files of a package's folder without its bytecode, its secrets and virtual environments."""
    if path.is_file():
        yield path
    elif path.name != "__pycache__" and not (path / "pyvenv.cfg").exists():
        for one in path.iterdir():
            yield from () if one.name == ".env" else _files_of(_inside(one))


def gather(out: BinaryIO) -> None:
    """Writes the archive. It has only plain files, without their owners and times."""
    files = {file for path in read(Path(FILE)).paths for file in _files_of(path)}
    with tarfile.open(fileobj=out, mode="w|") as archive:
        for file in sorted(files):
            entry = tarfile.TarInfo(str(file))
            entry.size, entry.mode = file.stat().st_size, 0o755
            with file.open("rb") as content:
                archive.addfile(entry, content)


def install(wanted: Path, mount: Path = MOUNT) -> None:
    """Installs the requirements beside the project of the present folder, which stands in for p2pnode.

    So pip keeps p2pnode's bounds, and a line `p2pnode[onnx]` means this project's extra. An empty archive says that
    the site has no requirements.
    """
    project, file, archive = Path.cwd(), wanted / FILE, wanted / ARCHIVE
    source = archive if archive.exists() else file
    if not source.exists() or not source.stat().st_size:
        return
    # The requirements may choose an index that lacks the tools to build the project.
    subprocess.run(["pip", "wheel", "--quiet", "--no-deps", "--wheel-dir=stand-in", "."], check=True)
    stand_in, kept = [*map(str, project.glob("stand-in/*.whl"))], project / "kept.txt"
    if source == archive:
        mount.mkdir()
        subprocess.run(["tar", "--extract", "--touch", f"--file={archive}", f"--directory={mount}"], check=True)
        os.chdir(mount)
        file = Path(FILE)
    try:
        found = read(file)
    except Refusal as error:
        raise Refusal(error.args[0], "build by `scripts/lan start`. Other builds get only requirements.txt") from error
    if found.has_hashes:  # pip would demand hashes of p2pnode's libraries too.
        subprocess.run(["pip", "install", f"--requirement={file}"], check=True)
        _install_keeping_torch([*found.by_name, *stand_in], kept)
    else:
        _install_keeping_torch([f"--requirement={file}", *stand_in], kept)
    subprocess.run(["pip", "uninstall", "--yes", "p2pnode"], check=True)


def _install_keeping_torch(arguments: list[str], kept: Path) -> None:
    """Replaces torch only if pip finds no other way. Else a plain `torchvision` would bring the newest torch."""
    installed = subprocess.check_output(["pip", "freeze"], text=True).splitlines()
    kept.write_text("".join(line for line in installed if line.startswith("torch==")), encoding="utf-8")
    command = ["pip", "install", *arguments]
    first = subprocess.run([*command, f"--constraint={kept}"], stderr=subprocess.PIPE, text=True, check=False)
    if first.returncode and re.search("ResolutionImpossible|satisfies the requirement torch", first.stderr):
        print("The requirements may need another torch, so pip tries again without the image's.", flush=True)
        subprocess.run(command, check=True)
    else:
        sys.stderr.write(first.stderr)
        first.check_returncode()


def main(verb: str, *folders: str) -> None:
    try:
        if verb == "gather":
            gather(sys.stdout.buffer)
        else:
            install(*map(Path, folders))
    except subprocess.CalledProcessError as error:
        sys.exit(error.returncode)
    except Refusal as error:
        sys.exit(f"{FILE}: {error.args[0]}. Remedy: {error.args[1]}")
    except RecursionError:
        sys.exit(f"{FILE}: a file includes itself. Remedy: remove that line")
    except (PipError, OSError) as error:
        sys.exit(f"{FILE}: {error}")


if __name__ == "__main__":
    main(*sys.argv[1:])
