import json
import math

import pytest

from p2pnode.errors import RunFailed
from tests.loops import Loop, a_model, homes_for


def test_attaching_again_to_a_finished_run_keeps_its_report_and_its_failure(tmp_path):
    [home] = homes_for(model := a_model(), tmp_path)
    Loop(model).run(home).report(loss=0.5, accuracy=0.75, f1=0.25)
    network = Loop(model).run(home)
    result = network.result
    assert (result.loss, result.accuracy, result.metrics["f1"], result.verdicts) == (0.5, 0.75, 0.25, ())
    with pytest.raises(RunFailed):
        network.report(loss=math.nan)
    with pytest.raises(RunFailed, match="loss is nan"):
        Loop(model).run(home)
    assert "loss is nan" in json.loads(home.result.read_text())["failure"]
