"""A pytest plugin: with `--listed-skips-only`, a skip for a reason that is not listed here is a failure."""

import re

import pytest

LISTED = {
    r"no CUDA device|free GPU memory|Triton is not installed": "CI has no GPU, and torch's CPU build has no Triton",
    r"could not import 'byzfl'": "ByzFL needs torchvision, whose wheels do not load beside torch's CPU build",
    r"the published MNIST files are not at": "the repository holds no data sets",
    r"this kernel has no netem|needs IPv6|does not report the peak memory": "CI cannot choose its kernel",
    r"this torch has no TorchScript": "torch 2.16 cannot script or trace a model; .ci/floors runs these tests",
}
"""What a skipped test says, and why CI cannot run it."""


def pytest_addoption(parser):
    parser.addoption("--listed-skips-only", action="store_true", help="fail on skips that tests/skips.py does not list")


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item):
    return judged((yield), item.config)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_make_collect_report(collector):
    return judged((yield), collector.config)


def judged(report, config):
    if report.skipped and not hasattr(report, "wasxfail") and config.getoption("listed_skips_only"):
        reason = report.longrepr[2]
        if not any(re.search(pattern, reason) for pattern in LISTED):
            report.outcome = "failed"
            report.longrepr = f"{reason}\nInstall what is missing in .ci/run, or list the reason in tests/skips.py."
    return report
