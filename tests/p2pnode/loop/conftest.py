import pytest

from tests.loops import EXACT, Loop, a_model, homes_for


@pytest.fixture
def loop():
    return Loop(a_model())


@pytest.fixture
def home(loop, tmp_path):
    return homes_for(loop.model, tmp_path, **EXACT)[0]
