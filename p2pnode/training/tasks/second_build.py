"""Builds a task's model in another process and with another seed, to find its tensors that are random or computed.

See `frozen_base` and `private_tensors` in `p2pnode.training.parameters`.
"""

import json
import os
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from p2pnode.extensions.user_code import import_object, is_code_reference
from p2pnode.system.files import exists
from p2pnode.system.processor import of_plainest_processor
from p2pnode.training.parameters import weights
from p2pnode.training.parameters.private_tensors import outside_digests
from p2pnode.training.tasks.task import initial
from p2pnode.training.tasks.user_task import without_data


def digests(task: str, data_dir: Path | None, seed: int, cwd: Path, *, frozen: bool) -> dict[str, str]:
    """Returns the digests of tensors that the other process builds, by name. There are none if its build fails.

    Args:
        task: The name of a task, or a reference to the user's code.
        seed: The seed of the first build.
        cwd: The folder in which the first build began.
        frozen: True asks for the frozen parameters, as other processor features compute them. False asks for the
            `outside_digests`.
    """
    variables = os.environ | (of_plainest_processor() if frozen else {}) | {"PYTHONPATH": os.pathsep.join(sys.path)}
    with TemporaryDirectory(prefix="p2pnode-") as folder:
        answer = Path(folder, "digests.json")
        command = [sys.executable, "-P", "-m", __name__, task, str(data_dir or ""), str(seed + 1), str(answer)]
        command.append("frozen" * frozen)
        done = subprocess.run(
            command, cwd=cwd, env=variables, stdin=subprocess.DEVNULL, capture_output=True, check=False
        )
        return dict(json.loads(answer.read_bytes())) if done.returncode == 0 and exists(answer) else {}


def _answer(task: str, data_dir: str, seed: str, answer: str, frozen: str) -> None:
    if not frozen and is_code_reference(task):
        import_object(task)  # A node imports the code under a fixed seed, but a caller of `fit` does not.
    module = initial(without_data(task, Path(data_dir) if data_dir else None).factory, int(seed))
    if frozen:
        found = {name: weights.tensor_digest(each) for name, each in weights.frozen(module).items()}
    else:
        found = outside_digests(module, None)
    Path(answer).write_text(json.dumps(found), encoding="utf-8")


if __name__ == "__main__":
    _answer(*sys.argv[1:])
