"""`python -m benchmarks`, which `scripts/bench` runs."""

from benchmarks import (  # noqa: F401  registers its commands
    balance,
    changes,
    circles,
    crypto,
    delays,
    disk,
    false_scores,
    flood,
    goodhart,
    hospitals,
    limits,
    link,
    local_sgd,
    loops,
    marks,
    monitoring,
    nonlinear,
    overlap,
    own_optimizer,
    poisons,
    pretrained,
    relay,
    rounds,
    rules,
    scale,
    scores,
    secure_aggregation,
    slow_links,
    sorted_labels,
    tables,
    taggants,
    trace,
)
from benchmarks.app import run

run()
