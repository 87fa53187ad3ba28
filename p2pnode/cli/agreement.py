"""Shows what a site's owner agrees to: the network, and all that leaves the site."""

import json
import shlex
import textwrap
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict
from pathlib import Path

from p2pnode.cli.console import people, print_notes, print_result
from p2pnode.config import script_settings
from p2pnode.config.data_schema import Column
from p2pnode.config.genesis import Genesis, Training, loopback_among_remote
from p2pnode.config.leave_one_out import later_runs
from p2pnode.config.secure_aggregation import collusion_note
from p2pnode.config.settings import harmless
from p2pnode.config.site.disclosure import disclosures
from p2pnode.config.site.home import START
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import ConfigError
from p2pnode.findings import Finding
from p2pnode.node.task_code import is_name_of_script, needs_code, starts_script
from p2pnode.sitedata.schema_file import outcome_words
from p2pnode.system.network_name import network_name

Row = tuple[str, str]

_LABEL_WIDTH, _TOPIC_WIDTH, _WIDTH = 9, 14, 100

_MEMBERS_TRIED = 16

_SHOWN_APART = {"f", "recipe", "training", "members", "previous", "name", "task", "steps"}
_SHOWN_APART |= {"local_batch", "momentum", "lr", "lr_decay_every", "lr_cooldown", "model", "data"}
_SHOWN_APART |= {"leave_one_out", "left_out", "newton", "setting"}
"""Every other setting of a genesis is listed by its name, also one that a later release adds."""


def print_genesis(genesis: Genesis, file: Path, config: NodeConfig | None = None, *, as_json: bool) -> None:
    """Print all that a genesis says."""
    rows = [("name", network_name(genesis.network)), ("hash", genesis.network.hex()), ("genesis", str(file))]
    if genesis.previous is not None:  # The sites have compared the name with which the run began.
        rows.insert(1, ("began", began_as(genesis)))
    members, *rest = _terms(genesis, config)
    text = f"{as_text([*rows, members, *_addresses(genesis), *rest])}\n\n{_leaving(genesis, config)}"
    print_result(facts(genesis, file, config), lambda _: text, as_json=as_json)
    note_loopback(genesis)


def began_as(genesis: Genesis) -> str:
    """Returns the words that name the first network of a run that has gone on as another one."""
    since = "an upgrade has replaced" if genesis.is_upgrade else "its members have changed since"
    return f"as network {network_name(genesis.first_network)}, which {since}"


def print_offer(draft: Genesis, config: NodeConfig, first: Sequence[Row] = ()) -> None:
    """Print the terms of a network whose members are not all known, and this site's code, to standard error."""
    text = f"\n{as_text([*first, *_code(draft, config), *_terms(draft, config)])}\n\n{_leaving(draft, config)}\n"
    people.print(text, highlight=False, soft_wrap=True)


def print_code(genesis: Genesis, config: NodeConfig, before: NodeConfig) -> None:
    """Prints which code trains at this site, for a repeated command that shows no offer."""
    if rows := [*forgotten_script(before, config), *_code(genesis, config)]:
        people.print(as_text(rows), highlight=False, soft_wrap=True)


def forgotten_script(before: NodeConfig, config: NodeConfig) -> list[Row]:
    """Returns the row that names the home's script so far, if the new settings drop or replace it."""
    if not before.script or _script(before) == _script(config):
        return []
    return [("forgets", f"this home's script so far: {_script(before)}")]


def print_joined(
    genesis: Genesis, file: Path, config: NodeConfig, run: str, notes: Sequence[Finding], *, as_json: bool
) -> None:
    """Print the members, and the name that they compare. People have seen the notes already."""
    rows = [
        *_addresses(genesis),
        ("name", network_name(genesis.network)),
        ("compare", "this name with every other site, by phone or chat. If one differs, do not run."),
        ("next", run),
    ]
    more = {"next": run, "findings": [one.as_json() for one in notes]}
    print_result(facts(genesis, file, config) | more, lambda _: as_text(rows), as_json=as_json)
    note_loopback(genesis)


def facts(genesis: Genesis, file: Path, config: NodeConfig | None) -> dict[str, object]:
    """What `--json` prints of a genesis. It leaves out the secrets of relays."""
    training = genesis.training.model_dump()
    return {
        "network": genesis.network.hex(),
        "name": network_name(genesis.network),
        "genesis": str(file),
        "members": [member.name for member in genesis.members],
        "addresses": {member.name: member.where for member in genesis.members},
        "f": genesis.f,
        "recipe": genesis.recipe.model_dump(exclude_none=True),
        "training": {key: value for key, value in training.items() if key not in ("data", "model")},
        **{key: training[key] for key in ("data", "model") if training.get(key) is not None},
        "leaves": [asdict(one) for one in disclosures(genesis, config)],
    }


def note_f(genesis: Genesis, *, of_offer: bool = False) -> None:
    """Warn of f = 0, and name the members that this recipe needs for f = 1. Warn of masks that f members can lift.

    Args:
        of_offer: whether another site has chosen the settings, so that this owner can only ask for others.
    """
    n = len(genesis.members)
    if note := collusion_note(genesis.f, genesis.resolved_recipe.collusion, of_offer=of_offer):
        print_notes(note)
    if genesis.f or n == 1:
        return
    enough = next((count for count in range(n, n + _MEMBERS_TRIED) if _tolerates_one(genesis, count)), None)
    remedy = f"{'These ' * (enough == n)}{enough} nodes tolerate one by --f 1"
    if enough is None:
        remedy = "With another --recipe or --rule, --f 1 tolerates one"
    if of_offer:
        remedy = "Agree only if you trust every member"
    print_notes(f"f = 0: a step needs every node, and one that lies can ruin the model. {remedy}")


def note_loopback(genesis: Genesis) -> None:
    for member in loopback_among_remote(genesis):
        print_notes(
            f"{member.name} has only a loopback address, {member.where}, which members on other machines cannot reach. "
            "Remedy: give it --address HOST:PORT or --relay URL"
        )


def as_text(rows: Sequence[Row]) -> str:
    return "\n".join(f"{label:{_LABEL_WIDTH - 1}} {text}" for label, text in rows)


def labelled(label: str, lines: Sequence[str]) -> list[Row]:
    return [("" if i else label, line) for i, line in enumerate(lines)]


def _tolerates_one(genesis: Genesis, n: int) -> bool:
    try:
        _ = genesis.model_copy(update={"f": 1, "members": genesis.members[:1] * n}).resolved_recipe
    except ConfigError:
        return False
    return True


def _addresses(genesis: Genesis) -> list[Row]:
    width = max(len(member.name) for member in genesis.members)
    return labelled("sites", [f"{member.name:{width}}  {member.where}" for member in genesis.members])


def _code(genesis: Genesis, config: NodeConfig) -> list[Row]:
    """Names the owner's code that `p2pnode run` will train. A built-in task has no such row."""
    if starts_script(genesis, config):
        own = "Each site has its own arguments. All share only the values that the script reads by p2pnode.setting."
        return labelled("code", [f"your script: {_script(config)}", own])
    if config.task is not None:
        return [("code", f"your task: {config.task}")]
    return [("code", "none yet; you name your script or task when you start the node")] * needs_code(genesis, config)


def _script(config: NodeConfig) -> str:
    return shlex.join(config.script) + (f", in {config.script_dir}" if config.script_dir else "")


def _terms(genesis: Genesis, config: NodeConfig | None) -> Iterator[Row]:
    training, recipe = genesis.training, genesis.resolved_recipe
    yield "members", f"{', '.join(member.name for member in genesis.members)}; f = {genesis.f}, {recipe.name}"
    if (schema := training.data) is not None and schema.target is not None:
        classes = f" ({outcome_words(schema)})" if schema.target.classes or schema.loss else ""
        layers = f" with layers of {', '.join(map(str, schema.hidden))}" * bool(schema.hidden)
        model = f"{schema.model}{layers}" + (f", with {schema.loss.title()}'s loss" if schema.loss else "")
        yield "table", f"{schema.target.name!r}{classes} from {len(schema.columns)} columns, {model}"
    elif training.model is None:
        yield "task", training.task
    if schema is not None and schema.columns:
        yield from _wrapped("columns", ", ".join(column.name for column in schema.columns))
    if schema is not None and schema.target is not None:
        values = filter(None, map(_values_read, schema.row_columns))
        yield from labelled("values", [line for text in values for _, line in _wrapped("", text)])
        chosen = "rows" if schema.group is None else f"values of the column {schema.group!r}, with all their rows"
        yield from _wrapped("tests", f"Without a test table, on {100 * schema.test_share:g} % of the {chosen}.")
    if schema is not None and schema.header:
        yield from _wrapped("header", f"A table without one has, in this order: {', '.join(schema.header)}")
    if training.model is not None:
        yield "model", f"{training.task}, {training.model.parameters:,} parameters"
        yield "start", f"{training.model.start}, as {START} in each home"
    steps = f"{training.steps:,} {'steps' if recipe.consensus is None else 'rounds'}"
    steps += f" of {recipe.local_steps} local steps" * (recipe.local_steps > 1)
    yield "steps", steps + f", from {genesis.first_step:,} on" * (genesis.first_step > 0)
    if genesis.leave_one_out:
        yield from _wrapped("runs", cost_of_set(genesis))
    yield from _optimizer(training, config)
    yield from _wrapped("script", script_settings.as_text(training.setting or {}))
    others: dict[str, object] = {"rule": recipe.exchanges[0].rule}
    for table in (genesis.recipe, training, genesis):
        stated = _set_apart(table.model_dump(exclude_defaults=True))
        others |= {key: value for key, value in stated.items() if not harmless(type(table), key)}
    settings = ", ".join(f"{key}={value}" for key, value in others.items())
    yield from _wrapped("settings", settings)


def _optimizer(training: Training, config: NodeConfig | None) -> list[Row]:
    """Says how this site takes its steps. It shows the genesis' rate and batch only where they may apply."""
    if training.newton:
        return [("method", "Newton's, which ends the training when it has converged")]
    if not training.has_coded_model:
        return [("lr", _rate(training))]
    has_script, has_task = (False, False) if config is None else (bool(config.script), config.task is not None)
    if not has_task and (has_script or is_name_of_script(training.task)):
        return [("method", "the script's own optimizer, learning rate and batches")]
    return _wrapped("lr", f"unless the task has its own optimizer: {_rate(training)}")


def _rate(training: Training) -> str:
    decay = f", divided by 2, 3, … every {training.lr_decay_every:,} steps" * (training.lr_decay_every > 0)
    if cooldown := training.lr_cooldown:
        decay += ", falling to 0" + f" in the last {100 * cooldown:g} % of the run" * (cooldown < 1)
    return f"{training.lr:g}{decay}; momentum {training.momentum:g}, batches of {training.local_batch:,}"


def cost_of_set(genesis: Genesis) -> str:
    """Returns the text that tells the owner of all runs that follow from a genesis with `leave_one_out`."""
    n, later = len(genesis.members), len(later_runs(genesis))
    if genesis.left_out is None:
        runs = f"the main run, and then {n} runs that each leave one site out"
    else:
        runs = f"network {network_name(genesis.left_out.main)} again without {genesis.left_out.member}"
        runs += f", and then without each of the {later} sites after it" * (later > 0)
    return f"{runs}. Together they take about {later + 1} times the time, traffic and disk space of one run."


def _values_read(column: Column) -> str | None:
    """All values that the schema singles out, since a rare one may stand for one patient."""
    stated = {key: value for key, value in column.model_dump().items() if key != "name" and not harmless(Column, key)}
    parts = [
        key if value is True else f"{key} {json.dumps(value, ensure_ascii=False)}" for key, value in stated.items()
    ]
    return f"{column.name}: {'; '.join(parts)}" if parts else None


def _wrapped(label: str, text: str) -> list[Row]:
    return labelled(label, textwrap.wrap(text, _WIDTH - _LABEL_WIDTH, break_on_hyphens=False))


def _set_apart(values: Mapping[str, object]) -> dict[str, object]:
    return {key: value for key, value in values.items() if key not in _SHOWN_APART and value is not None}


def _leaving(genesis: Genesis, config: NodeConfig | None) -> str:
    entries = (
        textwrap.fill(
            one.text, _WIDTH, initial_indent=f"  {one.topic:{_TOPIC_WIDTH}}", subsequent_indent=" " * (2 + _TOPIC_WIDTH)
        )
        for one in disclosures(genesis, config)
    )
    return "\n".join(["No sample and no code is sent. This is all that leaves a site, to the other members:", *entries])
