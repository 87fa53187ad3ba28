"""A new network of `trimmed` with a large model sends as few bits as its contraction allows."""

import pytest

from p2pnode.config.genesis import RecipeSettings
from p2pnode.config.settings import defaults
from p2pnode.config.settings.declaration import Facts
from p2pnode.config.settings.table import choose, conflicts, inherited
from p2pnode.protocols.committee import Committee


def drafted(f=1, parameters=10**6, **values):
    return choose(**{"recipe": "trimmed", **values}, facts=Facts(new=True, f=f, parameters=parameters))


@pytest.mark.parametrize(("f", "codec"), [(0, "int4"), (1, "int4"), (2, "int8")])
def test_default_follows_f(f, codec):
    assert defaults.codec(drafted(f), pytest.fail) == codec


@pytest.mark.parametrize(
    "values",
    [
        {"parameters": 2**16},
        {"wire": "float32"},
        {"slices": 2},
        {"circle": 8},
        {"rule": "krum"},
        {"broadcast": "reliable"},
        {"recipe": "monna"},
    ],
    ids=str,
)
def test_other_networks_send_whole_vectors(values):
    assert defaults.codec(drafted(**values), pytest.fail) is None


@pytest.mark.parametrize(
    ("values", "cause"),
    [({"f": 2}, "bits"), ({"wire": "int8"}, "wire"), ({"slices": 2}, "slices"), ({"codec": "sparse"}, "differences")],
)
def test_codec_that_cannot_work_is_refused(values, cause):
    assert [one.code for one in conflicts(drafted(**{"codec": "int4", **values}))] == [f"conflict.codec.{cause}"]


def test_existing_genesis_has_no_codec_and_a_larger_f_takes_eight_bits():
    assert RecipeSettings(name="trimmed").recipe(Committee(5, 1)).codec is None
    assert RecipeSettings(name="trimmed", codec="int4").recipe(Committee(9, 2)).codec == "int8"


@pytest.mark.parametrize(
    ("old", "new", "kept"),
    [
        ({"codec": "int8"}, {}, "int8"),
        ({"codec": "float32"}, {}, "float32"),
        ({"codec": "int4"}, {}, None),
        ({"codec": "int8"}, {"wire": "float32"}, None),
        ({"codec": "int8"}, {"slices": 2}, None),
        ({"wire": "float16"}, {"codec": "int4"}, None),
        ({"rule": "judged-trimmed-mean"}, {}, "judged-trimmed-mean"),
        ({"rule": "judged-trimmed-mean"}, {"slices": 2}, None),
        ({"rule": "rotated-trimmed-mean"}, {"slices": 2}, "rotated-trimmed-mean"),
    ],
)
def test_next_experiment_keeps_an_encoding_or_rule_unless_a_new_option_excludes_it(old, new, kept):
    assert (
        inherited(choose(recipe="trimmed", steps=10, **old), choose(**new, given=frozenset(new)), ()).get(*old) == kept
    )


@pytest.mark.parametrize("old", [{"recipe": "monna"}, {"recipe": "trimmed", "redundancy": 1}])
def test_next_experiment_keeps_a_judged_rule_that_was_no_default(old):
    kept = inherited(choose(rule="judged-trimmed-mean", steps=10, **old), choose(recipe=old["recipe"]), ())
    assert kept["rule"] == "judged-trimmed-mean"


@pytest.mark.parametrize(("values", "is_told"), [({}, True), ({"rule": "trimmed-mean"}, False), ({"f": 0}, False)])
def test_network_that_does_not_wait_hears_that_it_leaves_out_nobody(values, is_told):
    codes = [one.code for one in conflicts(drafted(patience=0.0, **values))]
    assert ("conflict.patience.judge" in codes) == is_told


@pytest.mark.parametrize("members", [4, 5])
def test_network_that_needs_its_witnesses_hears_that_it_leaves_out_nobody(members):
    chosen = choose(recipe="trimmed", broadcast="reliable", facts=Facts(new=True, f=1, members=members))
    assert ("conflict.broadcast.judge" in [one.code for one in conflicts(chosen)]) == (members == 4)
