"""A wheel has all the source, however the source arrived, and declares the libraries that it needs."""

import re
import shutil
import subprocess
import sys
import tomllib
import zipfile
from importlib.metadata import packages_distributions
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from p2pnode import __version__
from tests.test_architecture import imported, sources

pytestmark = pytest.mark.long


ROOT = Path(__file__).parents[1]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]

EXTRAS = {
    "discovery": ("network/discovery.py",),
    "lightning": ("integrations/lightning.py",),
    "onnx": ("export/",),
    "ray": ("testbed/experiments/",),
    "tensorboard": ("monitoring/tensorboard.py",),
    "transformers": (
        "integrations/transformers.py",
        "node/final_weights/",
        "training/parameters/pretrained_folders.py",
    ),
}
"""The source that may use the libraries of each extra."""

BROUGHT_ALONG = {"triton", "pytorch_lightning"}
"""torch's CUDA build requires the one Triton that fits it, and Lightning its other name."""


def build_wheel(folder):
    """Builds the packages in this folder with the project's settings, and returns the wheel's path."""
    for name in ("pyproject.toml", "setup.py", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, folder)
    build = "from setuptools.build_meta import build_wheel; build_wheel('dist')"
    subprocess.run([sys.executable, "-c", build], cwd=folder, check=True)
    (wheel,) = (folder / "dist").iterdir()
    return wheel


def test_wheel_from_a_zip_file_without_links_has_every_module_and_nothing_else(tmp_path):
    for name in ("p2pnode", "protocols", "benchmarks"):
        shutil.copytree(ROOT / name, tmp_path / name, symlinks=True, ignore=shutil.ignore_patterns("__pycache__"))
    link = tmp_path / "p2pnode" / "protocols"
    link.unlink()
    files = [file for folder in ("p2pnode", "protocols") for file in (tmp_path / folder).rglob("*") if file.is_file()]
    expected = {"p2pnode/" + str(file.relative_to(tmp_path)).removeprefix("p2pnode/") for file in files}
    link.write_text("../protocols")  # as pip unpacks it
    wheel = build_wheel(tmp_path)
    assert wheel.name.startswith(f"p2pnode-{__version__}-")
    assert "p2pnode/protocols/gather.py" in expected
    assert expected == {name for name in zipfile.ZipFile(wheel).namelist() if ".dist-info/" not in name}


def test_empty_packages_of_the_dockerfile_can_be_built(tmp_path):
    """The image installs the libraries through them, and the build reads a version from `p2pnode/version.py`."""
    (commands,) = re.findall(r"(?s)RUN (mkdir p2pnode .*?)&& pip install", (ROOT / "Dockerfile").read_text())
    subprocess.run(["sh", "-c", commands], cwd=tmp_path, check=True)
    assert "p2pnode/__init__.py" in zipfile.ZipFile(build_wheel(tmp_path)).namelist()


def test_changelog_begins_with_the_present_version():
    assert re.search(r"(?m)^## (.*)", (ROOT / "CHANGELOG.md").read_text())[1] == __version__


def requirements(*extras):
    lines = [*PROJECT["dependencies"], *(line for extra in extras for line in PROJECT["optional-dependencies"][extra])]
    return {canonicalize_name(one.name): one for one in map(Requirement, lines) if one.name != "p2pnode"}


def libraries_of(file):
    """The top-level names that a file imports or looks for, also inside of functions."""
    by_name = re.findall(r'(?:import_module|find_spec)\("(\w+)', file.read_text())
    return {*imported(file), *by_name} - {*sys.stdlib_module_names, "p2pnode"}


def test_every_imported_library_is_declared():
    owners = packages_distributions() | {"ray": ["ray"]}
    for file in sources("p2pnode", "protocols"):
        name = str(file.relative_to(ROOT / "p2pnode")) if file.is_relative_to(ROOT / "p2pnode") else ""
        declared = requirements(*(extra for extra, files in EXTRAS.items() if name.startswith(files)))
        for library in libraries_of(file) - BROUGHT_ALONG:
            assert declared.keys() & map(canonicalize_name, owners.get(library, [])), f"{file} imports {library}"


def test_every_requirement_has_only_a_lower_bound_and_a_tested_version_above_it():
    lines = (ROOT / "constraints.txt").read_text().splitlines()
    tested = {canonicalize_name(name): version for name, _, version in (line.partition("==") for line in lines)}
    for name, one in requirements(*PROJECT["optional-dependencies"]).items():
        assert [bound.operator for bound in one.specifier] == [">="], one
        assert tested[name] in one.specifier, one


def test_windows_is_refused_with_a_way_out():
    code = "import sys; sys.platform = 'win32'; import p2pnode"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert re.match(r"ImportError: .* Windows.* Remedy: .*WSL 2", done.stderr.splitlines()[-1])
