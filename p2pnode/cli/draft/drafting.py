"""Gathers the facts of a new network's script, task or tables, and drafts its genesis."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from p2pnode.cli.console import print_notes, print_status
from p2pnode.cli.draft import scripts, start_file
from p2pnode.cli.draft.data_options import Data, DataPlan, given_schema, plan_own_data, plan_tables
from p2pnode.config.alternatives import require_enough_members
from p2pnode.config.data_schema import DataSchema, is_of_tables
from p2pnode.config.draft import genesis_values, with_facts
from p2pnode.config.identity.keys import NodeKey
from p2pnode.config.settings.declaration import Choices, Facts
from p2pnode.config.settings.defaults import note_weights_of_newton, takes_newton
from p2pnode.errors import ConfigError, DiskError, P2PNodeError
from p2pnode.extensions.user_code import is_code_reference
from p2pnode.sitedata.schema_file import disclosure
from p2pnode.sitedata.tables import schedule
from p2pnode.system.start_directory import directory_kept
from p2pnode.training.tasks import registry
from p2pnode.training.tasks.default_balance import balances_by_default

if TYPE_CHECKING:
    from p2pnode.loop.probing.description import Description
    from p2pnode.node.runtime.task_setup import TaskSpec

_WORTH_A_NOTE_BYTES = 2**26

_SUMS = (
    "for Newton's method, each site also sends sums over its rows, which show its size, its cross tables and its own "
    "estimates. `p2pnode genesis show HOME` lists them"
)


@dataclass(frozen=True)
class Draft:
    """A new network without its members.

    Args:
        values: of its genesis.
        spec: of the user's own task, a plug-in's, or initial weights.
        found: what the script has told of itself.
    """

    values: dict[str, Any]
    spec: TaskSpec | None
    plan: DataPlan
    found: Description | None = None

    @property
    def recipe(self) -> str:
        return str(self.values["recipe"]["name"])

    @property
    def agrees_on_statistics(self) -> bool:
        schema = self.plan.schema
        return schema is not None and schema.statistics == "agreed" and not _keeps_statistics(self.spec)


@directory_kept()
def draft_network(
    chosen: Choices,
    f: int,
    data: Data | None = None,
    script: Sequence[str] = (),
    trial: scripts.Trial | None = None,
    *,
    sites: int = 0,
    founds: bool = False,
    spent: float = 0.0,
    key: NodeKey | None = None,
    parameters: int | None = None,
    near: Path | None = None,
    script_dir: str | None = None,
) -> Draft:
    """Draft the network of a script, a task or tables, and print what its owner should know.

    Args:
        trial: how a testnet or a forecast runs the script; None for real sites.
        sites, spent: as in `Facts`. A trial has its own number of sites.
        founds: whether these sites found the network, so that they must be enough for f, as those of a trial must.
        key: the founder's. With it, a repeated command draws the same noise for private scales.
        parameters: the size of a model that a forecast takes in place of the built-in task's.
        near: where the initial weights will go. Until then they wait on that disk.
        script_dir: the folder in which the script starts; by default the present one.

    Raises:
        ConfigError: if options conflict, the code fails, or a table does not fit.
    """
    data, spec, found = data or Data(), None, None
    schema = given_schema(data)
    facts = Facts(
        new=True, members=None if trial is None else trial.nodes, f=f, source="task", shards=trial is not None
    )
    if founds:
        facts = replace(facts, sites=sites)
    if trial is not None:
        facts = replace(facts, colocated=trial.colocated and parameters is None, parameters=parameters)
    if script:
        scripts.refuse_with_script({"table": data.table})
        facts = replace(facts, source="script", loop=True)
        spec, found = scripts.script_spec(script, with_facts(chosen, facts), trial, near, script_dir)
        chosen |= {"setting": scripts.settings_of(found, chosen)}
        if fewer := scripts.fewer_local_steps(found, with_facts(chosen, facts)):
            chosen |= {"local_steps": fewer}
    if data.table or is_of_tables(schema) or start_file.is_of_tables_only(chosen, schema):
        facts = facts if script else replace(facts, source="table")
        of_tables = with_facts(chosen, facts)
        if chosen.start is not None:
            schema, spec = start_file.of_tables(chosen.start, data, schema)
        plan = plan_tables(data, of_tables, schema, spent, key)
    else:
        spec = spec or _task_spec(chosen, near)
        plan = plan_own_data(data, chosen, schema, spec)
        if found is not None and not found.has_data and trial is not None:
            for name in ("standardize", "columns", "classes"):
                if getattr(data, name):
                    raise ConfigError(
                        f"--{name}: the script shows the node no data",
                        remedy=f"write {found.entry}(…, data=features), or leave it out",
                        code="script.no-data",
                    )
        if spec is not None and chosen.start is not None:
            spec = start_file.with_statistics(spec, chosen.start, plan.schema)
    if plan.schema is not None and (plan.schema.columns or plan.schema.classes or plan.schema.statistics):
        print_status("[bold]shared[/]", disclosure(plan.schema, kept=_keeps_statistics(spec)))
    if chosen.start is not None and chosen.privacy is not None:
        print_notes("this run's noise does not protect the data behind the initial weights")
    if spec is not None and spec.personal and chosen.start is not None:
        print_notes("personal layers begin with the values that each site's own code gives them")
    facts = replace(facts, schema=plan.schema, rows=plan.rows, class_counts=plan.class_counts)
    if chosen.privacy is not None and (sites := sites if trial is None else trial.nodes):
        facts = replace(facts, sites=sites, spent=spent, samples=_samples(chosen, plan, sites))
    facts = replace(facts, expected_members=facts.members or sites)
    values = _values(chosen, facts, spec, plan)
    if founds or trial is not None:
        require_enough_members(with_facts(chosen, _of_spec(facts, spec)), sites if trial is None else trial.nodes, f)
    if spec is not None and (note := _public_note(spec, public=chosen.public_weights, travels=trial is None)):
        print_notes(note)
    if spec is None and not plan.is_of_tables and (spec := _plugin_spec(chosen, near)) is not None:
        values["training"]["model"] = spec.model
    if trial is None and spec is not None:
        _note_frozen([*(found or spec).presumed], (found or spec).sent)
    return Draft(values, spec, plan, found)


def _note_frozen(presumed: Sequence[str], sent: Sequence[str]) -> None:
    """Tells the founder what becomes of the frozen weights that no pretrained file is known to hold."""

    def listed(names: Sequence[str]) -> str:
        return f"{names[0]} and {len(names) - 1} more" if names[1:] else names[0]

    if presumed:
        print_notes(
            "large frozen weights do not travel, though they are in no safetensors file that was found: "
            f"{listed(presumed)}. Each site must load them from a copy of your file. Computed ones may differ on other "
            "processors"
        )
    if sent:
        print_notes(
            f"all members get these frozen weights, since no safetensors file that was found has them: {listed(sent)}"
        )


def data_folder(task: str, data_dir: Path | None) -> str | None:
    """The absolute path of the data folder.

    Raises:
        ConfigError: if the task needs one.
    """
    if data_dir is None and not is_code_reference(task) and (found := registry.find(task)).needs_data_dir:
        raise ConfigError(
            f"--data-dir is missing: task {task} needs data files", remedy=found.remedy, code="data.folder-not-given"
        )
    return None if data_dir is None else str(data_dir.resolve())


def _public_note(spec: TaskSpec, *, public: bool, travels: bool) -> str | None:
    size = f"{spec.public_bytes:,} bytes"
    if public and spec.public_bytes:
        return f"each site loads {size} of pretrained weights by itself, and {len(spec.start):,} bytes travel"
    if public:
        return (
            "--public-weights has no effect: beside a frozen base, no weight comes unchanged from the safetensors "
            "files of a model of transformers. If your code passes cache_dir, set HF_HUB_CACHE to that folder"
        )
    if travels and spec.public_bytes >= _WORTH_A_NOTE_BYTES:
        return (
            f"{size} of the initial weights come from pretrained files, and travel to every site. If each site can "
            "load the same model by itself, add --public-weights"
        )
    return None


def _samples(chosen: Choices, plan: DataPlan, sites: int) -> Sequence[int]:
    if plan.is_of_tables or chosen.site_samples is not None:
        return plan.rows
    from p2pnode.node.runtime.task_setup import samples_at_hand

    return samples_at_hand(chosen.task, chosen.data_dir, sites)


def _keeps_statistics(spec: TaskSpec | None) -> bool:
    return spec is not None and "scaling" in spec.model


def _task_spec(chosen: Choices, near: Path | None) -> TaskSpec | None:
    """The description of a user's task or initial weights; None for a task of the catalogue."""
    if not is_code_reference(chosen.task):
        data_folder(chosen.task, chosen.data_dir)
        if chosen.start is None:
            return None
    return _described(chosen, near)


def _plugin_spec(chosen: Choices, near: Path | None) -> TaskSpec | None:
    """Returns the initial weights of a plug-in's task, which must travel, since only built-in tasks draw them exactly.

    The result is None for a built-in task, and for a plug-in that cannot build its model on this machine.
    """
    if chosen.task in registry.TASKS:
        return None
    try:
        return _described(chosen, near)
    except DiskError:
        raise
    except Exception as error:  # whatever the plug-in raises: its data may be on the members' machines only
        print_notes(
            f"{chosen.task} does not build here ({error.text if isinstance(error, P2PNodeError) else error!r}), so its "
            "initial weights do not travel, and may differ between processors. Remedy: create the network on a "
            "machine that has the task's data"
        )
        return None


def _described(chosen: Choices, near: Path | None) -> TaskSpec:
    from p2pnode.node.runtime.task_setup import describe_task

    near = near and near.absolute()  # The task's code may change the directory.
    public, private = chosen.public_weights, chosen.privacy is not None
    return describe_task(
        chosen.task, chosen.data_dir, chosen.seed, chosen.start, public=public, private=private, near=near
    )


def _values(chosen: Choices, facts: Facts, spec: TaskSpec | None, plan: DataPlan) -> dict[str, Any]:
    facts = replace(facts, coded=spec is not None and not plan.is_of_tables)
    chosen = with_facts(chosen, _of_spec(facts, spec))
    facts = chosen.facts
    if facts.source == "task" and balances_by_default(chosen, facts.f):
        facts = replace(facts, balanced=True)
    if plan.is_of_tables:
        from p2pnode.sitedata.tables.doubts import require_answers
        from p2pnode.sitedata.tables.model import layer_sizes  # it loads Arrow

        assert plan.schema is not None
        chosen |= {"newton": takes_newton(chosen, print_notes)}
        if chosen.newton:
            note_weights_of_newton(chosen, print_notes)
            if not chosen.secure_aggregation:
                require_answers(plan.doubts)
                print_status("[bold]shared[/]", _SUMS)
        wishes, defaults = _schedule_of_tables(chosen, plan.schema)
        parameters = sum((inputs + 1) * outputs for inputs, outputs in layer_sizes(plan.schema))
        facts = replace(facts, parameters=parameters, wishes=wishes)
    elif spec is None:
        defaults = registry.find(chosen.task)
        facts = replace(facts, parameters=facts.parameters or defaults.parameters)
    else:
        defaults = spec.defaults
    values, notes = genesis_values(chosen, facts, defaults.schedule)
    for note in notes:
        if note.check == "shared":
            print_status("[bold]shared[/]", note.text)
        else:
            print_notes(note)
    if chosen.newton:
        values["training"]["average_samples"] = None
    values["training"] |= {"task": defaults.name, "model": None if spec is None else spec.model}
    if facts.source == "task" and facts.coded and not (chosen.privacy or chosen.secure_aggregation):
        values["training"]["common_epoch"] = True
    if spec is not None and spec.planned and chosen.steps is None and chosen.rounds:
        values["training"]["loop_rounds"] = defaults.steps
    return values


def _schedule_of_tables(chosen: Choices, schema: DataSchema) -> tuple[Mapping[str, Any], registry.TaskDefaults]:
    """Returns the wishes and the defaults for the settings that the user has left out."""
    if chosen.newton:
        return schedule.NEWTON_WISHES, schedule.newton_defaults(masked=chosen.secure_aggregation)
    private, local_steps = chosen.privacy is not None, chosen.template.local_steps
    wishes = schedule.wishes(schema, chosen.steps, private=private, rounds=chosen.rounds)
    if "local_steps" in wishes:
        local_steps = chosen.local_steps or wishes["local_steps"]
    return wishes, schedule.defaults(schema, local_steps, private=private)


def _of_spec(facts: Facts, spec: TaskSpec | None) -> Facts:
    if spec is None:
        return facts
    names = ("own_optimiser", "personal", "opponents", "balanced", "splits", "running_statistics", "evaluates")
    known = {name: getattr(spec, name) for name in names}
    return replace(facts, parameters=spec.model["parameters"], wishes=spec.scoring, **known)
