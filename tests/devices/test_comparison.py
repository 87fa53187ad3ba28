"""The tests that are written for a real GPU, and are skipped without one, also run on the imitated one."""

from tests.comparison.test_gpu import *  # noqa: F403
