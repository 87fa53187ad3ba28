"""What each release wrote and accepted. Add a pair of files for a new release, and never make an old one again.

`COMMIT.tar.gz` has five homes with throwaway keys, stopped halfway through 100 steps of digits. `e` equivocated.
`COMMIT.txt` lists the commands, flags, names, settings, signatures and imports, with their defaults.
"""

import shutil
from pathlib import Path

import pytest

HERE = Path(__file__).parent


@pytest.fixture(params=sorted(file.stem for file in HERE.glob("*.txt")))
def release(request):
    return request.param


@pytest.fixture
def frozen(release, tmp_path):
    """A fresh copy of the release's network."""
    shutil.unpack_archive(HERE / f"{release}.tar.gz", tmp_path)
    return tmp_path / release


@pytest.fixture
def facts(release):
    """The release's lines of some kinds, without the kind."""

    def of(*kinds):
        lines = (line.partition(" ") for line in (HERE / f"{release}.txt").read_text().splitlines())
        found = [fact for kind, _, fact in lines if kind in kinds]
        assert found
        return found

    return of
