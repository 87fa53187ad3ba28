import json

import pytest


@pytest.fixture
def rejected(call):
    """Runs a command that must be rejected for its settings: its error message."""

    def run(*arguments):
        code, out, err = call(*arguments)
        assert code == 2
        assert json.loads(out)["event"] == "refused" if "--json" in arguments else out == ""
        assert "refused " in err
        assert "Traceback" not in err
        return err

    return run


@pytest.fixture
def measured_once(monkeypatch):
    """`plan` repeats its measurements while it keeps all cores busy. That only steadies their values."""
    monkeypatch.setattr("p2pnode.testbed.planning.calibration.ROUNDS", 1)
