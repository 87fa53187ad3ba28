"""The consent shows every field of a genesis and its schema, unless the field is declared harmless."""

from functools import reduce

import pytest
from pydantic import BaseModel

from p2pnode.cli.agreement import print_genesis, print_offer
from p2pnode.cli.console import people
from p2pnode.config.genesis import PreviousEpoch
from p2pnode.config.leave_one_out import without
from p2pnode.config.settings import harmless
from p2pnode.config.settings.table import SETTINGS
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import ConfigError
from p2pnode.node.membership.network_creation import MemberSpec, build_genesis
from p2pnode.system.network_name import network_name

TRAINING = {"steps": 50, "local_batch": 4, "momentum": 0.0, "lr": 0.1}
COLUMNS = [{"name": "age"}, {"name": "sex", "categories": ["f", "m"]}]
TABLE = {"target": {"name": "ill"}, "columns": COLUMNS, "model": "mlp", "statistics": "agreed"}
SURVIVAL = {"loss": "cox", "time": {"name": "days"}, "target": {"name": "ill", "categories": [*"xyz"], "events": ["x"]}}
COUNTS = {"loss": "poisson", "exposure": {"name": "years"}}
MODEL = {"parameters": 10, "layout": "a" * 64, "start": "b" * 64}
SCALING = {"centre": [50.0, 0.0], "scale": [10.0, 1.0]}
EARLIER = PreviousEpoch(network="c" * 64, steps=3, first="c" * 64)

OTHER_VALUES = ("monna", "circles", "m2", "d" * 64, 1, 5, 0.5, True, ("x", "y"), {"x": "y"})
"""For a field without an example."""


def network(recipe, **training):
    members = [MemberSpec(f"m{i}", f"m{i}:7000", {}) for i in range(12)]
    genesis, _ = build_genesis(members, {"f": 0, "recipe": recipe, "training": TRAINING | training})
    return genesis.model_copy(update={"previous": EARLIER})


NETWORKS = (
    network({"name": "consensus", "secure_aggregation": True}, task="table", data=TABLE),
    network({"name": "consensus", "rule": "mean"}, task="own", model=MODEL, privacy=3.0),
    network({"name": "consensus"}, task="table", data=TABLE, model=MODEL | {"scaling": SCALING}),
    *(network({"name": "consensus"}, task="table", data=TABLE | outcome) for outcome in (SURVIVAL, COUNTS)),
    network({"name": "consensus", "secure_aggregation": True}, privacy=2.0),
    without(network({"name": "consensus"}), "m0").model_copy(update={"previous": EARLIER}),
    *(network({"name": name}) for name in ("trimmed", "resam", "circles")),
)


def leaves(table, path=()):
    for key, value in table:
        inner = value[0] if isinstance(value, tuple) and value else value
        if isinstance(inner, BaseModel):
            yield from leaves(inner, (*path, key, *(0,) * (inner is not value)))
        elif not harmless(type(table), key):
            yield (*path, key)


def changed(table, path, value):
    if not path:
        return value
    if isinstance(table, tuple):
        return (changed(table[0], path[1:], value), *table[1:])
    return table.model_copy(update={path[0]: changed(getattr(table, path[0]), path[1:], value)})


def consent(genesis):
    with people.capture() as shown:
        print_offer(genesis, NodeConfig(name="m1", listen="m1:7000"))
    return shown.get()


def is_shown(genesis, path):
    present = reduce(lambda table, key: table[key] if key == 0 else getattr(table, key), path, genesis)
    example = SETTINGS[path[-1]].setting.example if path[-1] in SETTINGS else None
    for value in (example,) if example is not None else OTHER_VALUES:
        try:
            if value != present and consent(changed(genesis, path, value)) != consent(genesis):
                return True
        except ConfigError, TypeError, ValueError, AttributeError:  # no value of this field, in this network
            continue
    return False


TABLES = {("training", "data"), ("training", "model"), ("training", "model", "scaling")}
TABLES |= {("training", "data", "time"), ("training", "data", "exposure"), ("left_out",)}
FIELDS = {path for genesis in NETWORKS for path in leaves(genesis)} - TABLES


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:Pydantic serializer warnings")
def test_every_field_is_shown_or_harmless():
    assert {("training", "data", "columns", 0, "missing"), ("recipe", "overlap"), ("previous", "steps")} <= FIELDS
    shown = {path for genesis in NETWORKS for path in leaves(genesis) if is_shown(genesis, path)}
    assert FIELDS - shown == set(), "show these in the consent, or annotate them as Harmless"


def test_changed_network_shows_the_name_that_the_sites_have_compared(capsys, tmp_path):
    print_genesis(NETWORKS[0], tmp_path, as_json=False)
    assert f"began    as network {network_name(EARLIER.first)}," in capsys.readouterr().out


def test_value_that_singles_out_a_patient_is_named():
    column = {"name": "surname", "categories": [*"abcdefghijk", "Smith"], "other": True}
    assert '"Smith"]; other' in consent(
        network({"name": "consensus"}, task="table", data=TABLE | {"columns": [column]})
    )
