"""Holds the usual remedy of each warning in a node's log, for a warning whose own text has none."""

_NONE = "none is needed"
_STATUS = "see `p2pnode status`, which names each absent or slow peer with its cause"
_COMPARE = "compare the data and their preprocessing with the other sites"
_AS_EXPECTED = "if you did not intend this, change your code or the network's settings"

_ROWS: tuple[tuple[str, ...], ...] = (
    ("run.not-as-set-up", "run.batch-size", "run.changes-dropped", "run.changes-undone", _AS_EXPECTED),
    ("run.metrics-not-shared", "give those metrics first that the members should see"),
    ("run.left-the-gpu", "correct that error, or choose the CPU as `device` in node.toml"),
    ("run.data", "run.inputs-differ", "run.statistics-differ", "run.sites-differ", _COMPARE),
    (
        "run.weak-secrecy",
        "run.weights-slow-learning",
        "run.weight-capped",
        "if that does not suit you, begin the next run with other settings",
    ),
    (
        "run.update-discarded",
        "run.aggregate-discarded",
        "run.model-unchanged",
        "run.vector-saturated",
        "run.state-reset",
        "if this recurs, check the data for extreme values, and lower the learning rate",
    ),
    ("run.small-updates-discarded", "train in float32, or raise the learning rate"),
    ("run.result", "run.not-measured", "check the model on held-out data before you use it"),
    ("run.loss-not-finite", "run.no-test-data", "check this site's held-out data"),
    ("run.model-not-certified", "take the export of a member whose model is certified"),
    (
        "run.no-progress",
        "run.waits-for-member",
        "run.waits-for-start",
        "run.peer-rarely-counts",
        "run.no-link-yet",
        _STATUS,
    ),
    ("run.member-never-counted", "let that site run `p2pnode doctor` before the next run"),
    (
        "run.fewer-local-steps",
        "run.rounds-missed",
        "run.left-behind",
        "run.skip-postponed",
        "run.state-fetched",
        f"{_NONE} after a restart. If this recurs, give this site a faster machine or link",
    ),
    ("run.upgraded", "run.round-waits", f"{_NONE} once all sites run this release"),
    ("run.model-may-be-stale", "run.model-is-stale", "take the export of a member that has missed no step"),
    ("run.states-differ", "run.miscalculated", "if this recurs, compare the sites' releases, and test their hardware"),
    (
        "run.fault",
        "run.banned",
        "run.no-proof-of-a-change",
        "the node rejects such messages by itself. If they recur, ask that site, or propose to remove it",
    ),
    ("run.not-at-the-relay", "check the relay by `p2pnode doctor`"),
    (
        "run.handshake-failed",
        "run.connection-refused",
        f"{_NONE} if the caller is a stranger, a banned or removed member, or a node that has just stopped. Otherwise "
        "let that site run `p2pnode doctor`",
    ),
    ("run.too-many-connections", "if that host is no member, block it in the firewall"),
    ("run.cannot-accept", "if this recurs, raise the limit of open files"),
    (
        "run.file-unusable",
        "run.evidence-discarded",
        "run.peer-scores-discarded",
        "run.votes-lost",
        f"{_NONE} after a crash. Otherwise check the disk, and that no other program writes to the home",
    ),
    ("run.files-kept", "look at these files, and move them out of the home if no run needs them"),
    (
        "run.disk-refuses",
        "run.last-model-not-saved",
        "run.model-not-kept",
        "run.nothing-more-for-tensorboard",
        "check that the disk has room and can be written",
    ),
    ("run.still-stopping", "wait, unless you can spare the unsaved steps"),
    ("run.stop-forced", "start the node again, and it resumes from its last saved step"),
    ("run.late-peers-not-served", "give a late peer your export"),
    ("run.output-not-read", "read the lines in the home's log.jsonl"),
    ("run.this-node-is-byzantine", "run.data-poisoned", "unless this is a test, start the node without an attack"),
    ("attach", _AS_EXPECTED),
    ("attach.already-finished", "to train again, begin the next run by `p2pnode next propose`"),
    ("attach.site-removed", "ask the members for their reason, and for their final model"),
    ("attach.validation-without-loss", "let the validation report its loss, too"),
    ("attach.common-model-not-yet-kept", "leave out show_common=False"),
    ("verdict", "check the model on held-out data before you use it"),
    ("account", "usage", _COMPARE),
)
"""Each row has codes, or the first parts of codes, and then their remedy."""

REMEDIES = {code: remedy for *codes, remedy in _ROWS for code in codes}


def usual_remedy(code: str) -> str:
    """Returns what the owner of a node can do about a warning with this code. The text is never empty."""
    general = f"look up {code} in the manual's page of findings, and stop the node if that does not suit your site"
    return REMEDIES.get(code) or REMEDIES.get(code.partition(".")[0], general)
