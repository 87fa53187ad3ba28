import pytest

from tests.consortium import Consortium


@pytest.fixture
def sites(forks, tmp_path):
    with forks.within(tmp_path) as start:
        yield Consortium(start, tmp_path)
