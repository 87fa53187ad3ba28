"""A pytest plugin that divides the test functions into tiers, by their durations in `tests/durations.txt`.

| tier | a function and its fixtures take | run by |
| --- | --- | --- |
| quick | at most `QUICK_S`, or an unrecorded time | `scripts/test --quick`, and `scripts/test` |
| medium | at most `MEDIUM_S`, or longer if `NEVER_LONG` names it | `scripts/test` |
| long | longer | `scripts/test --long` |

`.ci/run` runs the last two commands, and so each test once. A path selects all its tests, unless a flag names a tier.
"""

from enum import Enum
from pathlib import Path

import pytest

from tests import durations
from tests.durations import ROOT, Duration, file_of, function_of

QUICK_S = 0.3
MEDIUM_S = 1.2
"""Both are core-seconds, as are all durations."""

NEVER_LONG = (
    "tests/test_",  # these check the source, the docs and the package as a whole
    "tests/protocols/",
    "tests/sabotage/",
    "tests/search/",
    "tests/releases/",
    # The next nine plant mutants.
    "tests/left_out/test_no_effect.py::test_search_finds_a_best_round_that_follows_the_left_out_scores",
    "tests/left_out/test_no_effect.py::test_search_finds_a_round_that_uses_the_left_out_payload",
    "tests/simulation/sets/",
    "tests/simulation/test_changes.py::test_weaker_rule_breaks_a_guarantee_that_the_real_one_keeps",
    "tests/simulation/test_handover.py::test_weaker_handover_stalls_where_the_real_one_does_not",
    "tests/simulation/test_masked_rounds.py::test_simulator_notices_the_mutant",
    "tests/simulation/test_noisy_rounds.py::test_simulator_notices_the_mutant",
    "tests/simulation/test_rounds.py::test_memory_is_bounded_only_because_nodes_forget_old_rounds",
    "tests/simulation/test_rounds.py::test_quorum_that_is_wrong_by_one_is_caught",
    "tests/nodes/test_gradient_weighting.py::test_sharded_site_weighs_as_a_plain_one",
    "tests/e2e/test_tutorials.py::test_readme_runs_as_written",
    "tests/e2e/test_testnet.py::test_testnet_survives_and_proves_the_default_attack",
)
"""No change may land without these, however long they take. Each is the beginning of some tests' ids."""


class Tier(Enum):
    QUICK = "quick"
    MEDIUM = "medium"
    LONG = "long"


BUDGETS_S = {Tier.QUICK: 220, Tier.MEDIUM: 830, Tier.LONG: 1700}
"""The core-seconds that each tier may take. Two cores need half as many seconds.

With the start and mypy, that is two minutes for `scripts/test --quick`, and ten for `scripts/test`. If a tier outgrows
its budget, make its tests faster, or lower its limit above.
"""

_RECORDED = pytest.StashKey[dict[str, Duration]]()


def tier_of(function, recorded):
    seconds = sum(recorded.get(function, ()))
    if seconds <= QUICK_S:
        return Tier.QUICK
    return Tier.MEDIUM if seconds <= MEDIUM_S or function.startswith(NEVER_LONG) else Tier.LONG


def chosen_tiers(config):
    if config.getoption("quick"):
        return {Tier.QUICK}
    if config.getoption("long"):
        return {Tier.LONG}
    return set(Tier) if config.getoption("file_or_dir") else {Tier.QUICK, Tier.MEDIUM}


def is_chosen(function, config):
    return tier_of(function, config.stash[_RECORDED]) in chosen_tiers(config)


def pytest_addoption(parser):
    parser.addoption("--quick", action="store_true", help="run only the quick tests")
    parser.addoption("--long", action="store_true", help="run only the long tests, which are otherwise left out")
    parser.addoption("--tiers-from", type=Path, default=durations.FILE, help="read the durations from this file")


def pytest_configure(config):
    config.addinivalue_line("markers", "long: `scripts/test --long` runs this test, and `scripts/test` does not")
    if config.getoption("quick") and config.getoption("long"):
        raise pytest.UsageError("--quick and --long exclude each other. To run all tests, name the folder `tests`.")
    config.stash[_RECORDED] = durations.load(config.getoption("tiers_from"))


def pytest_ignore_collect(collection_path, config):
    """A file without a chosen test is not even imported, since some files load large libraries."""
    if collection_path.match("test_*.py") and collection_path.is_relative_to(ROOT):
        functions = durations.functions_in(collection_path.relative_to(ROOT).as_posix())
        if functions and not any(is_chosen(function, config) for function in functions):
            return True
    return None


def pytest_collection_modifyitems(config, items):
    """Keep the chosen tests, and start with the longest files, so that no process is left to work alone at the end."""
    if chosen_tiers(config) != set(Tier):
        for item in items:
            if not durations.exists(function_of(item.nodeid)):  # its tier might not import its file
                raise pytest.UsageError(
                    f"{item.nodeid} is not defined in its file. Define it there, and import no test."
                )
        config.hook.pytest_deselected(items=[item for item in items if not is_chosen(function_of(item.nodeid), config)])
        items[:] = [item for item in items if is_chosen(function_of(item.nodeid), config)]
    recorded, functions = config.stash[_RECORDED], {function_of(item.nodeid) for item in items}
    seconds = durations.seconds_by_file(
        {function: recorded[function] for function in sorted(functions & set(recorded))}
    )
    known = set(map(file_of, recorded))  # any other file might be the longest
    items.sort(key=lambda item: (file_of(item.nodeid) in known, -seconds[file_of(item.nodeid)]))


def pytest_terminal_summary(terminalreporter, config):
    """Remind of recording, once the unrecorded tests slow the quick tier down."""
    if chosen_tiers(config) == set(Tier) or config.getoption("record"):
        return
    passed = terminalreporter.stats.get("passed", ())
    seconds = sum(report.duration for report in passed if function_of(report.nodeid) not in config.stash[_RECORDED])
    if seconds > BUDGETS_S[Tier.QUICK] / 10:
        terminalreporter.write_line(f"Tests without a recorded duration took {seconds:.0f} s. Run again with --record.")
