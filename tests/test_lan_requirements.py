"""A site's requirements reach the image with the files that they name, and no others. A real pip installs them."""

import hashlib
import io
import os
import shutil
import subprocess
import sys
import tarfile
from pathlib import Path
from zipfile import ZipFile

import pytest

from tests.wheels import write_wheel

pytestmark = pytest.mark.long

PROGRAM = Path(__file__).parents[1] / "scripts/lan_requirements.py"


@pytest.fixture
def folder(tmp_path):
    (folder := tmp_path / "files").mkdir()
    (folder / "data.csv").write_text("private")
    return folder


def gather(folder):
    return subprocess.run([sys.executable, "-I", PROGRAM, "gather"], cwd=folder, capture_output=True, check=False)


def test_archive_has_what_the_requirements_name_and_follows_only_their_content(folder):
    wheels = write_wheel(folder, "tool", "1"), write_wheel(folder / "wheels", "other", "1")
    named = {
        "requirements.txt": f"-r 'our lists/base.txt'  # data.csv\r\n./{wheels[0].name}[fast]\r\n-e ./package\r\n",
        "our lists/base.txt": "--constraint \\\n ../constraints.txt\n-f ../wheels\n",
        "constraints.txt": "",
        "package/pyproject.toml": "",
    }
    for name, text in (named | {"wheels/data.zip": "", "package/__pycache__/a.pyc": "", "package/.env": ""}).items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(text, encoding="utf-16")
    shutil.make_archive(folder / "wheels/patients-2024", "gztar", folder, "data.csv")
    wheels += (Path(shutil.make_archive(folder / "wheels/package-1", "zip", folder, "package")),)
    first = gather(folder)
    assert first.returncode == 0, first.stderr
    with tarfile.open(fileobj=io.BytesIO(first.stdout)) as archive:
        assert {*archive.getnames()} == {*named, *(str(one.relative_to(folder)) for one in wheels)}
    os.utime(folder / "constraints.txt", (5, 5))
    assert gather(folder).stdout == first.stdout
    (folder / "constraints.txt").write_text("other<2")
    assert gather(folder).stdout not in (first.stdout, b"")


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        ("-r ../outside.txt", "leads out"),
        ("-r package/link", "leads out"),
        ("./package", "package/link leads out"),
        ("-e .", "the site's data"),
        ("-e data", "data"),
        ("--extra-index-url ./package", "-f wheels"),
        ("-f data.csv", "-f wheels"),
        ("-c constraints.txt", "no file constraints.txt"),
    ],
)
def test_refusal_names_its_cause_and_gives_no_file_away(folder, line, cause):
    (folder.parent / "outside.txt").write_text("pandas")
    (folder / "package").mkdir()
    (folder / "data").mkdir()
    (folder / "package/link").symlink_to(folder.parent / "outside.txt")
    for one in (folder, folder / "package"):
        (one / "setup.py").touch()
    (folder / "requirements.txt").write_text(line)
    done = gather(folder)
    assert (done.returncode, done.stdout) == (1, b"")
    assert cause in done.stderr.decode()


def installed_by(folder, text):
    """Returns the packages of an environment with torch 2 after these requirements, or None if pip refuses them."""
    root = folder.parent
    wheels = {"extra1": write_wheel(root / "index", "extra", "1")}
    for version in "0123":
        wheels[f"torch{version}"] = write_wheel(root / "index", "torch", version)
        write_wheel(root / "index", "vision", version, f"Requires-Dist: torch=={version}")
    write_wheel(folder, "tool", "1")
    needs = "Requires-Dist: torch>=1", "Provides-Extra: onnx", "Requires-Dist: extra; extra == 'onnx'"
    write_wheel(root / "stand-in", "p2pnode", "1", *needs)
    hashes = {name: f"--hash=sha256:{hashlib.sha256(one.read_bytes()).hexdigest()}" for name, one in wheels.items()}
    (folder / "base.txt").write_text(text.format(**hashes), encoding="utf-16")
    (folder / "requirements.txt").write_text("-r base.txt")
    (gathered := gather(folder)).check_returncode()
    (root / ".requirements.tar").write_bytes(gathered.stdout)

    subprocess.run([sys.executable, "-m", "venv", "--without-pip", root / "image"], check=True)
    (packages,) = root.glob("image/lib/*/site-packages")
    with ZipFile(wheels["torch2"]) as wheel:
        wheel.extractall(packages)
    pip = root / "pip"
    pip.write_text(f'#!/bin/sh\n[ $1 = wheel ] || exec {sys.executable} -m pip --python {root}/image/bin/python "$@"')
    pip.chmod(0o755)
    variables = {"PATH": f"{root}:{os.defpath}", "PIP_CONFIG_FILE": os.devnull}
    variables |= {"PIP_NO_INDEX": "1", "PIP_FIND_LINKS": str(root / "index")}
    done = subprocess.run([sys.executable, PROGRAM, "install", ".", "mount"], cwd=root, env=variables, check=False)
    return None if done.returncode else " ".join(sorted(one.stem for one in packages.glob("*.dist-info")))


def nightly(*values):
    return pytest.param(*values, marks=pytest.mark.nightly)


@pytest.mark.parametrize(
    ("text", "packages"),
    [
        ("vision==1\np2pnode[onnx]\n./tool-1-py3-none-any.whl", "extra-1 tool-1 torch-1 vision-1"),
        nightly("vision", "torch-2 vision-2"),
        nightly("torch==3 \\\n  {torch3}", "torch-3"),
        nightly("torch==1", "torch-1"),
        nightly("# nothing", "torch-2"),
        nightly("torch==0", None),
        nightly("torch==0 {torch0}", None),
        nightly("extra==1 {torch1}", None),
    ],
)
def test_torch_changes_only_if_needed_and_bounds_and_hashes_hold(folder, text, packages):
    assert installed_by(folder, text) == packages
