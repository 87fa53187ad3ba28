import math

import pytest

from benchmarks.quality.results import Result, Results, Run
from p2pnode.errors import ConfigError

pytestmark = pytest.mark.long


@pytest.mark.parametrize("line", ['{"workload": "mlp", "se', '{"workload": "mlp"}', "7"])
def test_damaged_line_is_named(tmp_path, line):
    Results(file := tmp_path / "results.jsonl").add(Run("mlp", 2, "default"), Result(0.5, "digest", 1.0))
    file.write_text(file.read_text() + line)
    with pytest.raises(ConfigError, match="line 2 is no result"):
        Results(file)


def test_file_that_cannot_be_written_is_refused_before_any_run(tmp_path):
    with pytest.raises(ConfigError, match="No such file"):
        Results(tmp_path / "missing" / "results.jsonl")


def test_file_of_an_earlier_release_opens_and_names_no_rule(tmp_path):
    line = '{"workload": "mlp", "seed": 2, "column": "default", "score": 0.5, "digest": null, "seconds": 0.0}'
    (file := tmp_path / "results.jsonl").write_text(line)
    assert Results(file).get(Run("mlp", 2, "default", rule=None)).score == 0.5


def test_resaved_file_keeps_a_diverged_run_but_no_score_that_is_no_number(tmp_path):
    line = '{"workload": "mlp", "seed": 2, "column": "default", "steps": 5.0, "score": null}\r\n\r\n'
    (file := tmp_path / "results.jsonl").write_text(line)
    assert math.isnan(Results(file).get(Run("mlp", 2, "default", steps=5)).score)
    file.write_text(line.replace("null", '"0,66"'))
    with pytest.raises(ConfigError, match="line 1 is no result"):
        Results(file)
