"""Simulates whole sets, and checks that the guarantees of one run also hold between the runs.

scripts/soak sets --seeds 300
"""

import argparse
import sys
from collections import Counter

from p2pnode.testbed.simulation.invariants import Violation
from tests.simulation.sets.whole import WholeSet


def main():
    formatter = argparse.RawTextHelpFormatter
    parser = argparse.ArgumentParser("scripts/soak sets", None, __doc__, formatter_class=formatter)
    parser.add_argument("--seeds", type=int, default=300)
    parser.add_argument("--seed", type=int, default=0, help="of the first set; the others have the next ones")
    options, failed, events = parser.parse_args(), 0, Counter()
    for seed in range(options.seed, options.seed + options.seeds):
        whole = WholeSet(seed)
        try:
            whole.run()
        except Violation as violation:
            failed += 1
            print(f"seed {seed} FAILED: {violation}", flush=True)
        events += whole.events
    print(*(f"  {event:24} {count:4}" for event, count in sorted(events.items())), sep="\n")
    print(f"{options.seeds - failed} of {options.seeds} sets keep all guarantees")
    sys.exit(1 if failed else 0)


if __name__ == "__main__":
    main()
