"""Keeps a model's score on each of a site's test samples, so that two runs of a set can be compared sample by sample.

The file stays in the home. It has no features, and of the labels only a digest.
"""

import json
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Self

import blake3
import numpy as np
from numpy.typing import ArrayLike
from safetensors import SafetensorError, safe_open
from safetensors.numpy import save

from p2pnode.sitedata.evaluation.preference import Tested
from p2pnode.system.files import replace_file, write_all


@dataclass(frozen=True)
class SampleScores:
    """Holds a file's content. `labels` changes with a task's classes or a table's outcomes, and their order."""

    tested: Tested
    labels: str

    @classmethod
    def of(cls, tested: Tested, labels: ArrayLike | None) -> Self:
        content = b"" if labels is None else np.asarray(labels, np.float64).tobytes()
        return cls(tested, blake3.blake3(content).hexdigest(16))


def save_scores(file: Path, scores: SampleScores, network: bytes) -> None:
    """Writes the scores of this network's final model.

    Raises:
        DiskError: if the disk fails.
    """
    tested = scores.tested
    arrays = {"each": np.ascontiguousarray(tested.each, np.float64)}
    if tested.patients is not None:
        arrays["patients"] = np.unique(tested.patients, return_inverse=True)[1].astype(np.float64)
    about = {"measure": tested.measure, "accuracy": json.dumps(tested.accuracy), "labels": scores.labels}
    replace_file(file, lambda fd: write_all(fd, save(arrays, about | {"network": network.hex()})))


def load_scores(file: Path, network: bytes) -> SampleScores | None:
    """Returns the scores of this network's final model, or None if the file is missing, damaged or of another one."""
    with suppress(OSError, SafetensorError, KeyError, ValueError), safe_open(file, framework="numpy") as opened:
        about, names = opened.metadata() or {}, opened.keys()
        if about["network"] == network.hex():
            each, patients = opened.get_tensor("each"), opened.get_tensor("patients") if "patients" in names else None
            tested = Tested.of_samples(about["measure"], each, patients, json.loads(about["accuracy"]))
            return SampleScores(tested, about["labels"])
    return None
