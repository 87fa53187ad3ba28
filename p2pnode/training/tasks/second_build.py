"""Builds a task's model in another process, with another seed and other processor features.

A frozen weight that differs there is random or computed; see `p2pnode.training.parameters.frozen_base`.
"""

import json
import os
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from p2pnode.system.files import exists
from p2pnode.system.processor import of_plainest_processor
from p2pnode.training.parameters import weights
from p2pnode.training.tasks.task import initial
from p2pnode.training.tasks.user_task import without_data


def frozen_digests(task: str, data_dir: Path | None, seed: int, cwd: Path) -> dict[str, str]:
    """Returns the digests of the frozen parameters that the other process builds, by name.

    If the task does not build there, the result is empty, and so all weights travel.

    Args:
        task: The name of a task, or a reference to the user's code.
        seed: The seed of the first build.
        cwd: The folder in which the first build began.
    """
    variables = os.environ | of_plainest_processor() | {"PYTHONPATH": os.pathsep.join(sys.path)}
    with TemporaryDirectory(prefix="p2pnode-") as folder:
        answer = Path(folder, "digests.json")
        command = [sys.executable, "-P", "-m", __name__, task, str(data_dir or ""), str(seed + 1), str(answer)]
        done = subprocess.run(
            command, cwd=cwd, env=variables, stdin=subprocess.DEVNULL, capture_output=True, check=False
        )
        return dict(json.loads(answer.read_bytes())) if done.returncode == 0 and exists(answer) else {}


def _answer(task: str, data_dir: str, seed: str, answer: str) -> None:
    module = initial(without_data(task, Path(data_dir) if data_dir else None).factory, int(seed))
    digests = {name: weights.tensor_digest(each) for name, each in weights.frozen(module).items()}
    Path(answer).write_text(json.dumps(digests), encoding="utf-8")


if __name__ == "__main__":
    _answer(*sys.argv[1:])
