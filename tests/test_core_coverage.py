"""`scripts/coverage` counts the branches of each process, however it ends, and fails if too few are taken."""

import inspect

import pytest

from p2pnode.aggregation import weight_cap
from scripts import core_coverage

pytestmark = pytest.mark.long


CAP = "from p2pnode.aggregation.weight_cap import weight_cap; weight_cap([9, 1, 1, 1], 1); weight_cap([1] * 4, 1)"

CHILDREN = {
    "exits": f"subprocess.run([sys.executable, '-c', {CAP!r}])",
    "is a fork that skips its exit handlers": f"if os.fork(): os.wait()\nelse: {CAP}; os._exit(0)",
    "is terminated": f"if os.fork(): os.wait()\nelse: {CAP}; signal.raise_signal(signal.SIGTERM)",
}


@pytest.fixture
def measured(tmp_path, monkeypatch):
    """Runs code, and returns its coverage of a core that has only one module."""
    monkeypatch.setattr(core_coverage, "files", lambda: {"cap": core_coverage.ROOT / inspect.getfile(weight_cap)})

    def run(code):
        settings = core_coverage.configure(tmp_path)
        assert core_coverage.measure(settings, ["-c", f"import os, signal, subprocess, sys\n{code}"]) == 0
        return core_coverage.combined(settings)

    return run


@pytest.mark.parametrize("child", CHILDREN)
def test_branches_of_a_child_process_count(measured, child):
    assert core_coverage.report(measured(CHILDREN[child]))


def test_too_few_branches_fail(measured, capsys):
    assert not core_coverage.report(measured(CAP.replace("9", "1")))
    assert "Branches alone: 25.0 %, 1 of 4." in capsys.readouterr().out


def test_measured_process_still_sees_the_default_action_of_sigterm(measured):
    measured("assert signal.getsignal(signal.SIGTERM) == signal.SIG_DFL")


def test_listed_tests_exist():
    for listed in core_coverage.TESTS.split():
        name, _, function = listed.partition("::")
        path = core_coverage.ROOT / "tests" / name
        assert f"def {function}(" in path.read_text(encoding="utf-8") if function else path.exists(), listed
