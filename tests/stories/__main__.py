"""Life stories: drives real homes through random events by the real commands, and checks the invariants after each.

    scripts/soak stories --stories 100 --seed 0

The seed chooses the events, the sites and the moments of faults. Keys, ports and the order of messages vary.
"""

import argparse
import os
import shutil
import sys
import tempfile
import time
import traceback
from collections import Counter
from contextlib import suppress
from pathlib import Path

os.environ["OMP_NUM_THREADS"] = "1"  # before torch loads

from tests.startup import warm_server
from tests.stories import events, invariants
from tests.stories.drivers import Processes, Threads
from tests.stories.world import Violation, World

EVENTS = 10

PROCESSES_EVERY = 5
"""Stories whose seed is a multiple of this have real processes."""


def live(world, length):
    """Raises `Violation`."""
    for number in range(length):
        (event,) = world.chance.choices(list(events.EVENTS), events.EVENTS.values()) if number else [events.found]
        world.tell(f"{number + 1}. {event.__name__.replace('_', ' ')}")
        before = {name: site.state for name, site in world.sites.items()}
        event(world)
        invariants.check(world)
        for name, state in before.items():
            if (site := world.sites[name]).state.files != state.files:
                invariants.check_exports(world, site, state)
                if "genesis.json" in state.files and site.state.files.get("key.pem") == state.files["key.pem"]:
                    site.backups.append(state)
    events.conclude(world)


def main():
    parser = argparse.ArgumentParser("scripts/soak stories", description=__doc__.partition("\n")[0])
    parser.add_argument("--stories", type=int, default=100)
    parser.add_argument("--seed", type=int, default=0, help="of the first story; the others have the next ones")
    parser.add_argument("--events", type=int, default=EVENTS, help="of each story")
    parser.add_argument(
        "--driver", choices=("processes", "threads"), help=f"default: processes for each {PROCESSES_EVERY}th seed"
    )
    parser.add_argument("--verbose", action="store_true", help="print the events of good stories, too")
    options, counts, failed = parser.parse_args(), Counter(), []
    os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))  # threads that take turns less often are faster
    with warm_server.serving("tests.stories.warmth") as server:
        threads = Threads()
        for seed in range(options.seed, options.seed + options.stories):
            kind = options.driver or ("threads" if seed % PROCESSES_EVERY else "processes")
            folder, began = Path(tempfile.mkdtemp(prefix=f"story-{seed}-")).resolve(), time.monotonic()
            world = World(seed, folder, threads if kind == "threads" else Processes(server, folder), threads)
            try:
                live(world, options.events)
            except Exception as error:
                failed.append(seed)
                print(f"story {seed} FAILED with {kind}; its homes are in {folder}\n{_events(world)}\n")
                print(error if isinstance(error, Violation) else traceback.format_exc())
                repeat = f"scripts/soak stories --stories 1 --seed {seed} --events {options.events} --driver {kind}"
                print(f"\nrepeat: {repeat}\n", flush=True)
            with suppress(Violation):  # what hangs has been reported
                world.close()
            if seed not in failed:
                shutil.rmtree(folder)
                told = f"\n{_events(world)}" if options.verbose else ""
                print(f"story {seed} passed with {kind} in {time.monotonic() - began:.1f} s{told}", flush=True)
            counts += world.counts + Counter({f"with {kind}": 1})
    print(f"{options.stories} stories, {len(failed)} failed {failed or ''}".rstrip())
    print(", ".join(f"{count} {what}" for what, count in sorted(counts.items())))
    return int(bool(failed))


def _events(world):
    return "\n".join(f"  {line}" if line[0].isdigit() else f"       {line}" for line in world.told)


if __name__ == "__main__":
    sys.exit(main())
