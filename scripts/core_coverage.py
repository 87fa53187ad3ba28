"""Measures which branches of the trusted core the tests take, in all their processes. `scripts/coverage` runs it."""

import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory

from coverage import Coverage

from scripts.trusted_core import ROOT, files

BRANCHES_MIN = 95
"""The tests must take this percentage of the core's branches."""

TESTS = """
    protocols regressions test_error_codes.py p2pnode/test_errors.py p2pnode/test_loop.py
    p2pnode/aggregation/kernels p2pnode/aggregation/test_influence.py p2pnode/defence p2pnode/test_defence.py
    p2pnode/aggregation/test_weight_cap.py p2pnode/arrays p2pnode/masking p2pnode/storage p2pnode/system p2pnode/updates
    p2pnode/config/identity p2pnode/config/test_shared_noise.py
    p2pnode/network/test_codec.py p2pnode/network/test_peer_scores.py
    p2pnode/node/test_core.py p2pnode/node/test_delays.py p2pnode/node/test_finished_peers.py
    p2pnode/node/rounds/masked p2pnode/node/rounds/test_payloads.py p2pnode/node/rounds/test_round_driver.py
    p2pnode/node/rounds/test_missing_parts.py
    p2pnode/node/steps p2pnode/aggregation/rules/test_coordinate.py
    p2pnode/aggregation/test_basis.py p2pnode/aggregation/rules/test_rotated.py
    p2pnode/training/differential_privacy/test_accountant.py p2pnode/training/differential_privacy/test_gaussian.py
    simulation/test_excuses.py simulation/test_handover.py simulation/test_lagging.py simulation/test_loading.py
    simulation/test_noisy_rounds.py simulation/test_paced_rounds.py simulation/test_reconfiguration.py
    simulation/test_round_costs.py simulation/test_round_patience.py simulation/test_rounds.py
    nodes/test_ends.py nodes/test_rounds.py e2e/test_stay.py
    e2e/test_perturb.py::test_consensus_certifies_one_model_after_faults_and_forgotten_rounds_are_noticed
"""
"""These tests below `tests/` reach the core at little cost: its unit tests, simulations, and a few real networks.

Their coverage is a lower bound on that of all tests.
"""

_SETTINGS = """\
[run]
branch = true
data_file = {folder}/data
include = {files}
parallel = true
# The forks of the warm server and of a testnet end by os._exit, and other processes by SIGTERM.
patch = _exit
sigterm = true
"""


def configure(folder: Path) -> Path:
    """Writes the settings with which coverage.py keeps its data in `folder`, and returns their path."""
    settings, core = folder / "settings.ini", ",".join(str(file.resolve()) for file in files().values())
    settings.write_text(_SETTINGS.format(folder=folder, files=core), encoding="utf-8")
    return settings


def measure(settings: Path, words: Sequence[str]) -> int:
    """Runs `python WORDS`, measures that process and each one that descends from it, and returns its exit code."""
    environment = os.environ | {"COVERAGE_PROCESS_START": str(settings)}
    return subprocess.run([sys.executable, *words], cwd=ROOT, env=environment, check=False).returncode


def combined(settings: Path) -> Coverage:
    """Returns the measurements of all processes that have ended."""
    coverage = Coverage(config_file=settings)
    coverage.combine(keep=True)
    return coverage


def report(coverage: Coverage) -> bool:
    """Prints what the tests have missed in each file, and returns whether they have taken enough branches."""
    core = [str(file.resolve()) for file in files().values()]
    with_statements = coverage.report(core, show_missing=True, skip_covered=True, precision=1)
    exits = [counts for file in core for counts in coverage.branch_stats(file).values()]
    branches, taken = map(sum, zip(*exits, strict=True))
    print(f"\nStatements and branches together: {with_statements:.1f} %")
    print(f"Branches alone: {100 * taken / branches:.1f} %, {taken} of {branches}. The minimum is {BRANCHES_MIN} %.")
    return 100 * taken >= BRANCHES_MIN * branches


def main() -> int:
    tests = sys.argv[1:] or [f"tests/{path}" for path in TESTS.split()]
    with TemporaryDirectory() as folder:
        settings = configure(Path(folder))
        failed = measure(settings, ["-m", "pytest", *tests])
        enough = report(combined(settings))
    return failed or int(not enough)


if __name__ == "__main__":
    sys.exit(main())
