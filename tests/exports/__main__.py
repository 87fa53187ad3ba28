"""Checks that an export answers as the certified model does, and that no edit of it goes unnoticed.

    scripts/soak exports models --models 30 --seed 0
    scripts/soak exports edits --seed 0

`models` draws models with buffers, tied weights, adapters and recurrent layers. It trains each in a real network, and
exports it in each format. Each export must answer batches of many sizes as the model does, or be refused for a cause
that is true of it. No loader restores a random buffer outside the `state_dict`. The export must name it, and must
answer as the model does once it is copied from the initial weights.

`edits` changes or removes each file, tensor and metadata entry of each kind of export. An edit that alters an answer
must fail `verify-model` and `predict` with a genesis, or both must name the edited part.
"""

import argparse
import sys
from collections import Counter
from pathlib import Path
from tempfile import TemporaryDirectory

import torch
import transformers

from tests.exports import answers, edits
from tests.exports.kinds import KINDS
from tests.exports.models import draw


def search_models(seeds):
    counts, failed = Counter(), 0
    for seed in seeds:
        with TemporaryDirectory() as folder:
            found = answers.outcomes(case := draw(seed), Path(folder))
        counts.update(found.items())
        if wrong := {kind: outcome for kind, outcome in found.items() if not answers.is_right(outcome)}:
            failed += 1
            print(f"model {seed} FAILED: {wrong}\n  {case}", flush=True)
    print(*(f"{kind:8} {count:4} {outcome}" for (kind, outcome), count in sorted(counts.items())), sep="\n")
    print(f"{len(seeds) - failed} of {len(seeds)} models are right in all formats")
    return failed


def search_edits(seed, kinds):
    print(f"{'kind':24} edits | alter an answer: fail  named  unnoticed | others: fail  pass")
    failed = 0
    for kind in kinds:
        with TemporaryDirectory() as folder:
            torch.manual_seed(seed)
            export = KINDS[kind](Path(folder))
            found = list(edits.verdicts(export, list(edits.edits(export, seed))))
        counts = Counter((alters, verdict) for _, alters, verdict in found)
        unnoticed = [edit for edit, _, verdict in found if verdict == edits.UNNOTICED]
        print(
            f"{kind:24} {len(found):5} | {counts[True, edits.FAILS]:21} {counts[True, edits.NAMED]:6} "
            f"{len(unnoticed):10} | {counts[False, edits.FAILS]:12} {counts[False, edits.HARMLESS]:5}",
            *(f"\n  UNNOTICED: {edit.file.relative_to(export.model.parent)}: {edit.what}" for edit in unnoticed),
            flush=True,
        )
        failed += len(unnoticed)
    return failed


def main():
    parser = argparse.ArgumentParser(
        "scripts/soak exports", None, __doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("search", choices=["models", "edits"])
    parser.add_argument("--models", type=int, default=30)
    parser.add_argument("--kinds", nargs="+", choices=list(KINDS), default=list(KINDS), metavar="KIND")
    parser.add_argument("--seed", type=int, default=0, help="of the edits, or of the first model")
    options = parser.parse_args()
    torch.set_num_threads(1)
    transformers.logging.set_verbosity(transformers.logging.CRITICAL)
    transformers.logging.disable_progress_bar()
    if options.search == "models":
        sys.exit(bool(search_models(range(options.seed, options.seed + options.models))))
    sys.exit(bool(search_edits(options.seed, options.kinds)))


if __name__ == "__main__":
    main()
