"""Searches all states of the protocols, at the largest sizes that CI can afford. The tests run smaller searches."""

import argparse
import gc
import multiprocessing
import sys
from concurrent.futures import ProcessPoolExecutor
from importlib import import_module

from p2pnode.config.site.cores import usable_cores
from tests.search.graph import Broken, explore

PROTOCOLS = ("ballots", "reconfiguration", "unmasking", "signed_echo", "reliable")
"""Each of these modules has the searches `SMALL` and `LARGE`."""

PROCESSES_MAX = 4
"""A search takes up to 2 GB."""

YOUNG_OBJECTS_MAX = 200_000
"""A search keeps most of its objects. At Python's default, looking for garbage takes a fifth of its time."""


def searches(protocol, size):
    return getattr(import_module(f"tests.search.{protocol}"), size)


def run(job):
    """Returns whether the guarantees hold, and the search's line in the table."""
    protocol, size, index = job
    search = searches(protocol, size)[index]
    gc.freeze()
    gc.set_threshold(YOUNG_OBJECTS_MAX)
    try:
        result = explore(search)
    except Broken as broken:
        return False, f"{protocol:<16} {'':>10} {'':>12} {'':>8}  BROKEN  {search}\n{broken}"
    return True, f"{protocol:<16} {result.states:>10,} {result.moves:>12,} {result.seconds:>8.1f}  holds   {search}"


def main():
    parser = argparse.ArgumentParser(prog="scripts/soak states", description=__doc__)
    parser.add_argument("--only", nargs="+", choices=PROTOCOLS, default=PROTOCOLS, help="the protocols to search")
    parser.add_argument("--small", action="store_true", help="run the searches of the tests instead")
    options = parser.parse_args()
    size = "SMALL" if options.small else "LARGE"
    jobs = [(protocol, size, index) for protocol in options.only for index in range(len(searches(protocol, size)))]
    print(f"{'protocol':<16} {'states':>10} {'moves':>12} {'CPU s':>8}  result  size", flush=True)
    broken = 0
    # Each search gets a new process, which returns its memory. It is a fork of one that has done the imports.
    forks = multiprocessing.get_context("forkserver")
    forks.set_forkserver_preload([f"tests.search.{protocol}" for protocol in options.only])
    with ProcessPoolExecutor(min(usable_cores(), PROCESSES_MAX), forks, max_tasks_per_child=1) as pool:
        for holds, line in pool.map(run, jobs):
            print(line, flush=True)
            broken += not holds
    return int(broken > 0)


if __name__ == "__main__":
    sys.exit(main())
