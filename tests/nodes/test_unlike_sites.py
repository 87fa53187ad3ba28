"""Real nodes with unlike data share one schedule by epochs, and one set of BatchNorm statistics."""

import copy

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

import p2pnode
from p2pnode.config.genesis import Genesis
from p2pnode.config.site.disclosure import disclosures
from p2pnode.training.parameters import weights
from tests.loops import homes_for, results, started
from tests.p2pnode.node.rounds.certified.test_closing import certifying

pytestmark = [pytest.mark.long, pytest.mark.filterwarnings("ignore::UserWarning")]


def rows(count, label):
    """Returns samples of one class, whose feature is near −3 or 3."""
    return torch.linspace(-1, 1, count)[:, None] + 6 * label - 3, torch.full((count,), label)


@pytest.mark.parametrize(("recipe", "common"), [("trimmed", True), ("consensus", True), ("trimmed", False)])
def test_schedule_by_epochs_has_one_speed_if_the_genesis_says_so(tmp_path, recipe, common):
    model, training = nn.Linear(1, 2), {"common_epoch": common, "local_batch": 4}
    homes = homes_for(model, tmp_path, 2, rounds=5, training=training, name=recipe, local_steps=2)

    def site(home, batches):
        rates = []

        def make(module):
            sgd = torch.optim.SGD(module.parameters(), 1.0)
            sgd.register_step_pre_hook(lambda *_: rates.append(sgd.param_groups[0]["lr"]))
            return [sgd], [torch.optim.lr_scheduler.StepLR(sgd, 1, 0.5)]

        p2pnode.fit(copy.deepcopy(model), rows(4 * batches, 0), cross_entropy, home.path, optimizer=make)
        return rates

    found = results([started(site, home, batches) for home, batches in zip(homes, (2, 6), strict=True)])
    assert found == [[0.5 ** (number // epoch) for number in range(10)] for epoch in ((4, 4) if common else (2, 6))]
    assert ("epoch" in {one.topic for one in disclosures(Genesis.load(homes[0].genesis))}) == common
    assert ("faster at a smaller site" in homes[0].log.read_text()) != common


@pytest.mark.parametrize(("kind", "mean"), [("pooled", 0), ("local", -3), ("frozen", 0)])
def test_export_has_pooled_statistics_or_says_that_they_are_local(call, tmp_path, kind, mean):
    model = nn.Sequential(nn.BatchNorm1d(1, momentum=0 if kind == "frozen" else 0.1), nn.Linear(1, 2))
    model[1].load_state_dict({"weight": torch.tensor([[-1.0], [1.0]]), "bias": torch.zeros(2)})
    homes = homes_for(model, tmp_path, 2, training={"local_batch": 16, "lr": 0.001}, name="trimmed")
    if kind == "pooled":
        certifying(homes)
    results([started(p2pnode.fit, copy.deepcopy(model), rows(16, at), cross_entropy, homes[at].path) for at in (0, 1)])
    _, out, _ = call("export", homes[0].path, file := tmp_path / "model.safetensors")
    assert float(weights.read(file)[0]["0.running_mean"]) == pytest.approx(mean, abs=0.2)
    assert ("BatchNorm statistics" in out) == (kind == "local")
    assert "statistics differ" not in homes[0].log.read_text(), "the pooled statistics help here"
