"""Lists the modules that define commands."""

from importlib import import_module

MODULES = (
    "benchmarks.attacks.balance",
    "benchmarks.speed.busy",
    "benchmarks.overhead.byzfl_peer",
    "benchmarks.speed.changes",
    "benchmarks.attacks.circles",
    "benchmarks.speed.crypto",
    "benchmarks.attacks.delays",
    "benchmarks.overhead.devices",
    "benchmarks.overhead.disk",
    "benchmarks.estimates.command",
    "benchmarks.attacks.false_findings",
    "benchmarks.attacks.false_scores",
    "benchmarks.attacks.worst_table",
    "benchmarks.attacks.flood",
    "benchmarks.overhead.flower",
    "benchmarks.accuracy.goodhart",
    "benchmarks.accuracy.hospitals",
    "benchmarks.overhead.large_model",
    "benchmarks.attacks.limits",
    "benchmarks.speed.link",
    "benchmarks.speed.local_sgd",
    "benchmarks.overhead.loops",
    "benchmarks.privacy.marks",
    "benchmarks.speed.monitoring",
    "benchmarks.accuracy.nonlinear",
    "benchmarks.accuracy.outcomes",
    "benchmarks.speed.overlap",
    "benchmarks.overhead.own_optimizer",
    "benchmarks.papers.command",
    "benchmarks.speed.passes",
    "benchmarks.attacks.poisons",
    "benchmarks.accuracy.pretrained",
    "benchmarks.privacy.privacy_audit",
    "benchmarks.privacy.private_tables",
    "benchmarks.speed.relay",
    "benchmarks.speed.round_cost",
    "benchmarks.speed.rounds",
    "benchmarks.speed.rules",
    "benchmarks.speed.scale",
    "benchmarks.speed.scores",
    "benchmarks.privacy.secure_aggregation",
    "benchmarks.privacy.shared_noise",
    "benchmarks.speed.slow_links",
    "benchmarks.attacks.sorted_labels",
    "benchmarks.overhead.step_cost",
    "benchmarks.overhead.tables",
    "benchmarks.attacks.taggants",
    "benchmarks.speed.testnets",
    "benchmarks.speed.trace",
    "benchmarks.backdoors.sets",
    "benchmarks.quality.attacked",
    "benchmarks.quality.unusual",
    "benchmarks.quality.preferred",
    "benchmarks.quality.gap",
    "benchmarks.quality.weighting_cost",
    "benchmarks.quality.optimizers",
)
"""`--help` shows the commands in this order."""


def register_commands() -> None:
    """Imports each module, which adds its commands to `benchmarks.app.app`."""
    for module in MODULES:
        import_module(module)
