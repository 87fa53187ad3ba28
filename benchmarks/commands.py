"""Lists the modules that define commands."""

from importlib import import_module

from benchmarks.app import app

MODULES = (
    "benchmarks.headline.command",
    "benchmarks.attacks.balance",
    "benchmarks.speed.busy",
    "benchmarks.overhead.byzfl_peer",
    "benchmarks.headline.byzfl_attacks",
    "benchmarks.speed.changes",
    "benchmarks.headline.cifar",
    "benchmarks.attacks.circles",
    "benchmarks.speed.crypto",
    "benchmarks.attacks.delays",
    "benchmarks.overhead.devices",
    "benchmarks.diagnosis.command",
    "benchmarks.overhead.disk",
    "benchmarks.estimates.command",
    "benchmarks.fairness.search",
    "benchmarks.attacks.false_findings",
    "benchmarks.attacks.worst_cases",
    "benchmarks.attacks.worst_table",
    "benchmarks.attacks.flood",
    "benchmarks.overhead.flower",
    "benchmarks.accuracy.goodhart",
    "benchmarks.accuracy.hospitals",
    "benchmarks.overhead.interfaces",
    "benchmarks.overhead.large_model",
    "benchmarks.attacks.limits",
    "benchmarks.speed.link",
    "benchmarks.papers.monna",
    "benchmarks.overhead.loops",
    "benchmarks.privacy.marks",
    "benchmarks.speed.monitoring",
    "benchmarks.accuracy.outcomes",
    "benchmarks.speed.overlap",
    "benchmarks.papers.command",
    "benchmarks.speed.passes",
    "benchmarks.attacks.poisons",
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
    "benchmarks.attacks.sorted_labels",
    "benchmarks.overhead.step_cost",
    "benchmarks.attacks.taggants",
    "benchmarks.speed.testnets",
    "benchmarks.speed.trace",
    "benchmarks.backdoors.sets",
    "benchmarks.quality.attacked",
    "benchmarks.quality.unusual",
    "benchmarks.quality.preferred",
    "benchmarks.accuracy.own_models",
    "benchmarks.quality.gap",
    "benchmarks.quality.weighting_cost",
    "benchmarks.quality.optimizers",
)
"""`--help` shows the commands in this order."""


def register_commands(wanted: str = "") -> None:
    """Imports each module, which adds its commands to `benchmarks.app.app`.

    If the `wanted` command is in a module of its own name, no other is imported. That saves seconds.
    """
    for module in MODULES:
        if module.endswith(f".{wanted}"):
            import_module(module)
    if not any(command.name == wanted for command in app.registered_commands):
        for module in MODULES:
            import_module(module)
