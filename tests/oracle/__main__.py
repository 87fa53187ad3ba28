"""Builds training scripts from parts, and checks that `attach` changes nothing in a network of one site.

    scripts/soak scripts --scripts 500 --seed 0
    scripts/soak scripts --scripts 1 --seed 17 --show

equal:   the script trains to the same parameters and buffers with and without `attach`, but for rounding.
told:    they differ, because a look at the common model feeds back into training. The run names the script's line and
         `show_common`, and with `show_common=False` they are equal.
failed:  anything else, also a hook or a replica that outlives the block.

With `--gpu`, each script runs with `attach` on the CPU and on an imitated GPU. It must train to the same weights on
both, and no streams may race. The seed also chooses how the script uses the GPU; see `on_gpu.py`.

With `--empty`, each seed gives a network of two sites with empty tensors or empty shards, trained by `attach` or `fit`.
It must end with the weights of the same network without them; see `empty.py`.
"""

import argparse
import gc
import sys
from collections import Counter

import torch

from tests.oracle import empty, on_gpu, verdicts
from tests.oracle import script as scripts
from tests.oracle.failures import report, shrunk
from tests.oracle.feedback import feeds_back
from tests.oracle.source import source_of
from tests.oracle.verdicts import EQUAL, TOLD, WEIGHED


def show(script, verdict):
    print(*(f"{number:3}  {line}" for number, line in enumerate(source_of(script).splitlines(), 1)), sep="\n")
    print(f"\nparts: {' + '.join(script.names)}")
    print(f"{script.rounds} rounds of {script.local_steps} steps; feeds back: {feeds_back(script)}")
    print(f"{verdict.kind}\n{verdict.details}\n")


def show_case(case, verdict):
    print(f"{case.model()}\nparts: {' + '.join(case.names)}\n{verdict.kind}\n{verdict.details}\n")


def main():
    formatter = argparse.RawTextHelpFormatter
    parser = argparse.ArgumentParser("scripts/soak scripts", None, __doc__, formatter_class=formatter)
    parser.add_argument("--scripts", type=int, default=500)
    parser.add_argument("--seed", type=int, default=0, help="of the first script; the others have the next ones")
    parser.add_argument("--show", action="store_true", help="print each script and its verdict; a failing one shrunk")
    parser.add_argument("--no-shrink", action="store_true", help="keep all parts of failing scripts, which is faster")
    oracles = parser.add_mutually_exclusive_group()
    oracles.add_argument("--gpu", action="store_true", help="compare an imitated GPU with the CPU; it needs g++")
    oracles.add_argument("--empty", action="store_true", help="compare two sites with and without empty tensors")
    options, counts, failures = parser.parse_args(), Counter(), []
    torch.set_num_threads(1)
    draw, judge = (on_gpu.draw, on_gpu.judge) if options.gpu else (scripts.draw, verdicts.judge)
    draw, judge = (empty.draw, empty.judge) if options.empty else (draw, judge)
    judge(draw(0))
    gc.freeze()  # all libraries are loaded now; without them, a garbage collection takes no time
    for seed in range(options.seed, options.seed + options.scripts):
        verdict = judge(script := draw(seed))
        counts.update([verdict.kind] + ["feeding"] * (not options.empty and feeds_back(script)))
        if verdict.failed:
            script = script if options.no_shrink else shrunk(script, verdict.kind, judge)
            failures.append((verdict.kind, script))
            print(f"script {seed} FAILED: {verdict.kind}", flush=True)
        if options.show:
            (show_case if options.empty else show)(script, judge(script) if verdict.failed else verdict)
    for line in report(failures):
        print(line)
    if failures:
        flag = " --gpu" * options.gpu + " --empty" * options.empty
        print(f"\nrepeat: scripts/soak scripts{flag} --scripts 1 --show --seed SEED")
    kind = f"{counts[WEIGHED]} passed with weighed updates" if options.empty else f"{counts['feeding']} feed back"
    print(f"{options.scripts} scripts, of which {kind}")
    print(f"{counts[EQUAL] + counts[WEIGHED]} equal, {counts[TOLD]} told, {len(failures)} failed")
    return int(bool(failures))


if __name__ == "__main__":
    sys.exit(main())
