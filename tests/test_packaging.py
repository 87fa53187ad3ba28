"""A wheel has all the source, however the source arrived."""

import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

ROOT = Path(__file__).parents[1]


def test_wheel_from_a_zip_file_without_links_has_every_module(tmp_path):
    for name in ("pyproject.toml", "setup.py", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, tmp_path)
    for name in ("p2pnode", "protocols", "benchmarks"):
        shutil.copytree(ROOT / name, tmp_path / name, symlinks=True, ignore=shutil.ignore_patterns("__pycache__"))
    link = tmp_path / "p2pnode" / "protocols"
    link.unlink()
    files = [file for folder in ("p2pnode", "protocols") for file in (tmp_path / folder).rglob("*") if file.is_file()]
    expected = {"p2pnode/" + str(file.relative_to(tmp_path)).removeprefix("p2pnode/") for file in files}
    link.write_text("../protocols")  # as pip unpacks it
    build = "from setuptools.build_meta import build_wheel; build_wheel('dist')"
    subprocess.run([sys.executable, "-c", build], cwd=tmp_path, check=True)
    (wheel,) = (tmp_path / "dist").iterdir()
    assert "p2pnode/protocols/gather.py" in expected
    former = {"protocols/__init__.py", "p2pnode/compat/tools/benchmarks/app.py"}
    assert expected | former <= set(zipfile.ZipFile(wheel).namelist())
