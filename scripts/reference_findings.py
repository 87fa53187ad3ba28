"""Writes the tables of codes in docs/reference/findings.md. The text before them is written by hand.

Each code of a finding has its meaning in `_BLOCKS`, so no node loads these words. `tests/test_finding_codes.py` fails
if the source has a code that no row has, or the other way round.
"""

from pathlib import Path

PAGE = Path(__file__).parents[1] / "docs" / "reference" / "findings.md"

Row = tuple[str, ...]
"""One or more codes, and then their meaning. `group.*` stands for all codes of that group."""


def page() -> str:
    """Return the whole page as it must be committed."""
    by_hand = PAGE.read_text(encoding="utf-8").partition(f"\n{_BLOCKS[0]}\n")[0].rstrip()
    return "\n\n".join([by_hand, *(block if isinstance(block, str) else _table(block) for block in _BLOCKS)]) + "\n"


def codes() -> list[str]:
    """Return the codes that have a meaning, in the order of the page."""
    return [code for block in _BLOCKS if isinstance(block, list) for row in block for code in row[:-1]]


def _table(rows: list[Row]) -> str:
    lines = (f"| {', '.join(f'`{code}`' for code in named)} | {meaning} |" for *named, meaning in rows)
    return "\n".join(["| code | meaning |", "| --- | --- |", *lines])


_BLOCKS: list[str | list[Row]] = [
    "## Commands",
    [
        ("command.usage", "an unknown option, or a missing or malformed argument. Exit code 2"),
        ("command.several-values", "`--target` names more than one column. Exit code 2"),
        (
            "command.pictures",
            "a table or the data folder of a built-in task is a picture or a folder of pictures, which needs [a short "
            "task](../train/own-task.md#train-on-a-folder-of-pictures). Exit code 2",
        ),
        ("command.refused", "another wrong setting or file. Exit code 2"),
        ("command.failed", "the command began, and could not finish. Exit code 1"),
    ],
    "## Creating a network",
    [
        (
            "conflict.*",
            "an option needs or excludes something. The code has the option and the cause: "
            "`conflict.secure-aggregation.members`",
        ),
        ("unsupported.*", "this command cannot honour the option in the code"),
        (
            "setting.own-arguments",
            "setting.kept",
            "a change to the proposer's script [reaches no other site](../train/own-script.md#share-its-settings)",
        ),
        ("default.*", "the command chose a default for your model or data"),
        ("shared.*", "the members learn something about each other's data"),
        ("recipe.*", "the recipe rests on an assumption, or its rule is no defence"),
        (
            "privacy.shared-noise",
            "privacy.helps-attackers",
            "ε [rests on the other members](../protect/privacy.md#share-the-noise); the [noise helps an "
            "attacker](../protect/privacy.md#noise-helps-an-attacker). Sites see these before they agree, too",
        ),
    ],
    "## Entering a network",
    [
        (
            "policy.*",
            "weaker.*",
            "the network violates [this site's policy](membership.md#limit-what-your-site-agrees-to), or protects it "
            "less than its present one",
        ),
        (
            "privacy.dropped",
            "privacy.too-late",
            "privacy.spent",
            "the network does not fit the home's [earlier runs](../protect/privacy.md#hide-single-samples): it adds "
            "no noise, they added none, or the budget is spent",
        ),
        (
            "privacy.lower-f",
            "members with an earlier release have [lowered f under shared "
            "noise](membership.md#what-a-change-may-weaken)",
        ),
        (
            "privacy.unscaled",
            "a [private schema](privacy.md#private-tables) lacks a scale",
        ),
        ("privacy.new-key", "privacy.forgotten", "a home does not count all earlier steps of its site"),
        (
            "start.certified",
            "start.kept",
            "start.chosen",
            "the initial weights are a certified or a kept model of this home; under masks, the proposer chose them",
        ),
        (
            "masks.same-start",
            "the [first sums of two runs](../specification/secure-aggregation.md#secrecy) would reveal an update",
        ),
        (
            "leave-one-out.other-main-run",
            "the network [leaves a site out](../protect/leave-one-out.md), but does not begin the set of a run of "
            "this home",
        ),
        (
            "invitation.abandoned-home",
            "another home here has begun to join, [perhaps by a wrong line](membership.md#correct-an-address)",
        ),
        (
            "address.not-here",
            "address.differs",
            "the machine lacks its site's [address](membership.md#correct-an-address); two sites disagree on one",
        ),
        (
            "members.new-length",
            "other `--steps` [change the learning rates](../operate/members.md#change-the-length-of-a-run)",
        ),
        ("settings.local-steps", "`local_steps` in `node.toml` does not fit the network"),
    ],
    "## Checks of `doctor`",
    [
        ("home", "key", "settings", "genesis", "member", "the home's files, and that the genesis has its key"),
        ("journal", "history", "run", "checkpoint", "models", "what the node has signed, spent and saved"),
        ("task", "data", "that the model trains on the site's data"),
        ("device", "disk", "memory", "limits", "ports", "the machine"),
        ("address", "relay", "peer", "peers", "pairs", "quorum", "which members reach each other"),
        ("versions", "system", "with `--device`: the software of this machine"),
        ("torch", "fit", "attach", "speed", "with `--device`: [training on the GPU](platforms.md#check-your-gpu)"),
    ],
    "## The result of a run",
    "These hold only if the result has them: later steps may overturn those in the log.",
    [
        (
            "verdict.no-better",
            "verdict.like-a-constant",
            "verdict.higher-loss",
            "verdict.weights-exploded",
            "verdict.worse-than-earlier",
            "verdict.worse-than-local",
            "verdict.worse-than-alone",
            "verdict.better-at-home",
            "verdict.not-checked",
            "verdict.not-chosen",
            "verdict.rolled-back",
            "[the model is bad](results.md#verdicts), or may be",
        ),
        ("account.stands-out", "a member's updates [differ far from the others'](results.md#which-member-stands-out)"),
        ("verdict.better-without-a-site", "the site's test data [prefer a model of the set](sets.md#a-better-model)"),
        (
            "usage.shut-out",
            "usage.trimmed-away",
            "[the peers hardly use this site](results.md#do-the-peers-use-this-site)",
        ),
    ],
    "## Warnings of a run",
    [
        (
            "run.failed",
            "run.refused",
            "run.halted",
            "the run failed, or the node could not train. As a `note`, `run.failed` refers to an earlier start",
        ),
        (
            "run.not-as-set-up",
            "run.batch-size",
            "run.changes-dropped",
            "run.changes-undone",
            "run.sites-differ",
            "the node treats your model, script or loader otherwise than you may expect",
        ),
        (
            "leave-one-out.runs-follow",
            "a script was started directly, so [no command starts it again](sets.md#scripts) for the runs without "
            "each site",
        ),
        (
            "run.left-the-gpu",
            "your code fails on the GPU that the node found, so it [trains on the CPU](fit.md#on-a-gpu)",
        ),
        ("run.metrics-not-shared", "this site has more metrics than [the members share](results.md#scores)"),
        ("run.inputs-differ", "the inputs of a member's first BatchNorm layer differ tenfold from the median site's"),
        ("run.data", "run.statistics-differ", "this site's data are doubtful, or they and a peer's are unlike"),
        (
            "run.weak-secrecy",
            "run.weights-slow-learning",
            "run.weight-capped",
            "the network's settings tolerate, hide or learn less than they could",
        ),
        (
            "run.update-discarded",
            "run.aggregate-discarded",
            "run.model-unchanged",
            "run.small-updates-discarded",
            "run.vector-saturated",
            "a step had no usable update, or its format lost numbers",
        ),
        ("run.state-reset", "an optimizer's state, statistics or personal layers were not finite, and were reset"),
        (
            "run.result",
            "run.not-measured",
            "run.model-not-certified",
            "the result comes with advice, or lacks an evaluation or a certificate",
        ),
        ("run.loss-not-finite", "run.no-test-data", "a task's test loss is not finite, or its test data are empty"),
        (
            "run.no-progress",
            "run.waits-for-member",
            "run.waits-for-start",
            "run.peer-rarely-counts",
            "run.member-never-counted",
            "peers are away or slow",
        ),
        (
            "run.fewer-local-steps",
            "run.rounds-missed",
            "run.left-behind",
            "run.skip-postponed",
            "run.model-may-be-stale",
            "run.model-is-stale",
            "run.state-fetched",
            "this site is slow, was away, or needs its peers' state",
        ),
        ("run.upgraded", "run.round-waits", "a run of an earlier release [goes on, or waits for sites](../upgrade.md)"),
        ("run.states-differ", "the members computed different states, and it is not known which is right"),
        ("run.miscalculated", "this node computed a wrong state"),
        ("run.fault", "run.banned", "run.no-proof-of-a-change", "a peer broke the protocol"),
        ("run.key-in-use", "another process signs with this node's key"),
        (
            "run.no-link-yet",
            "run.not-at-the-relay",
            "run.connection-refused",
            "run.handshake-failed",
            "run.too-many-connections",
            "run.cannot-accept",
            "a connection failed, or the node dropped it",
        ),
        (
            "run.file-unusable",
            "run.evidence-discarded",
            "run.peer-scores-discarded",
            "run.votes-lost",
            "run.files-kept",
            "the node goes on without a file that is damaged, lost or of another run",
        ),
        (
            "run.disk-refuses",
            "run.last-model-not-saved",
            "run.model-not-kept",
            "run.nothing-more-for-tensorboard",
            "a write failed, or the disk cannot take a temporary file",
        ),
        (
            "run.still-stopping",
            "run.stop-forced",
            "a computation delays the node's stop, or [is given up](node.md#stopping)",
        ),
        (
            "run.late-peers-not-served",
            "a finished node serves [only its dashboard](runs.md#start-a-finished-run-again)",
        ),
        ("run.died", "the node's process is gone, and has [recorded no end](runs.md#how-a-run-has-ended)"),
        (
            "run.output-not-read",
            "the terminal was paused or a pipe was not read, so [lines may be missing there](node.md#output)",
        ),
        ("run.this-node-is-byzantine", "run.data-poisoned", "the node attacks or has poisoned data, for a test"),
    ],
    "## Warnings of `attach` and its callbacks",
    "In the log, all of these have the `event` `not as set up`. Each one's text has the details and the remedy.",
    [
        (
            "attach.weights-replaced",
            "attach.late-changes-replaced",
            "attach.checkpoint-weights-replaced",
            "attach.rounded-to-float32",
            "attach.zeros-not-kept",
            "the network's weights replace or round what the script has set",
        ),
        ("attach.constants-differ", "a buffer or a frozen parameter differs from the founder's"),
        ("attach.stale-copy", "the peers' updates do not reach a copy of the weights"),
        ("attach.other-model-trains", "the script trains a second model, which the members do not get"),
        (
            "attach.already-finished",
            "attach.too-few-rounds",
            "attach.steps-undone",
            "attach.trainer-stopped",
            "attach.site-removed",
            "the run ends for this site before its script does",
        ),
        (
            "attach.loop-ended-early",
            "attach.loop-idle",
            "attach.schedule-cut-short",
            "attach.stops-alone",
            "the script has ended early, pauses, or is too slow for its planned steps",
        ),
        (
            "attach.steps-beyond-plan",
            "attach.steps-unforeseen",
            "attach.batch-size-reduced",
            "the script takes other steps than the network has planned",
        ),
        (
            "attach.optimizer-not-resumed",
            "attach.rate-differs",
            "after a restart or missed rounds, optimizer, schedule or data may lag",
        ),
        (
            "attach.validates-own-weights",
            "attach.common-model-not-kept",
            "attach.common-model-not-yet-kept",
            "a validation gets the site's own weights, not [the common model](attach.md#validation-and-checkpoints)",
        ),
        (
            "attach.common-model-changed",
            "attach.metrics-not-of-final-model",
            "the script has written to the common or the final model",
        ),
        (
            "attach.evaluation-failed",
            "attach.initial-loss-not-finite",
            "attach.loss-not-finite",
            "attach.no-test-data",
            "attach.score-too-late",
            "an evaluation gave no usable score",
        ),
        (
            "attach.held-out-data-seen",
            "the finished network's model has probably trained on the script's held-out data",
        ),
        (
            "attach.best-not-kept",
            "attach.best-not-saved",
            "attach.no-early-stopping",
            "attach.stopping-option-ignored",
            "the network does not keep the best model, or stop early, as the script asks",
        ),
        (
            "attach.metric-not-scored",
            "attach.judged-by-other-metric",
            "attach.validation-without-loss",
            "the network cannot judge by the monitored metric, or by a loss",
        ),
        ("attach.schedule-follows-common-model", "a schedule that waits for a plateau sees the last round's model"),
        ("attach.balanced-loss-unused", "the loop ignores the loss from `p2pnode.balance`"),
        (
            "attach.class-shares-unknown",
            "attach.class-counts-limited",
            "attach.samples-unknown",
            "the network lacks or limits the numbers of samples or the shares of the classes",
        ),
        (
            "attach.settings-unused",
            "attach.no-overlap",
            "a setting has no effect on this script",
        ),
    ],
]
"""The headings, paragraphs and tables of the page."""
