"""A folder of pictures is refused where nothing would read it, with a way that works."""

import json
import shutil
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from p2pnode.sitedata import picture_folders
from p2pnode.sitedata.tables.reading.files import read_cells
from tests.own_code import modules_as_before  # noqa: F401  a fixture
from tests.raising import raises

EXAMPLE = Path(__file__).parents[3] / "examples" / "pictures.py"
INIT = ("init", "net", "--address=a=127.0.0.1:7001")


@pytest.fixture(autouse=True)
def scans(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    draws = np.random.default_rng(0)
    for kind, level in (("benign", 80), ("malignant", 160)):
        Path("scans", kind).mkdir(parents=True)
        Path("scans", kind, "notes.txt").touch()
        for number in range(10):
            Image.fromarray(draws.normal(level, 20, (16, 16)).astype("uint8")).save(f"scans/{kind}/{number}.png")


@pytest.mark.long
@pytest.mark.parametrize(
    "words",
    [
        (*INIT, "--data-dir=scans"),
        (*INIT, "--data-dir=scans", "--task=mnist"),
        (*INIT, "--table=scans"),
        (*INIT, "--table=scans", "--target=class"),
        ("simulate", "--train", "--data-dir=scans"),
    ],
)
def test_pictures_that_nothing_would_read_are_refused(call, words):
    code, _, err = call(*words)
    assert (code, Path("net").exists()) == (2, False)
    assert "--task pictures.py:task --data-dir scans [command.pictures]" in err


def test_single_picture_is_no_table():
    with raises("command.pictures", match=r"0\.png: .* --task pictures\.py:task"):
        read_cells(Path("scans/benign/0.png"), ["class"])


@pytest.mark.long
def test_pictures_are_found_below_a_folder_for_each_of_many_patients():
    for patient in range(picture_folders.ENTRIES_MAX):
        Path("patients", str(patient)).mkdir(parents=True)
        Path("patients", str(patient), "scan.dcm").touch()
    with raises("command.pictures", match="patients: a folder"):
        read_cells(Path("patients"), ["class"])


@pytest.mark.long
def test_example_of_the_remedy_learns_the_pictures(call):
    shutil.copy(EXAMPLE, "pictures.py")
    run = "--nodes=1 --byzantine=0 --recipe=dsgd --schedule=random --seeds=1 --steps=30 --local-batch=8 --json"
    code, out, err = call("simulate", "--train", "--task=pictures.py:task", "--data-dir=scans", *run.split())
    assert code == 0, err
    assert json.loads(out)["accuracy_min"] == 1


def test_files_of_a_built_in_task_may_lie_beside_pictures(call):
    Path("scans", "train-images-idx3-ubyte.gz").touch()
    assert call(*INIT, "--task=mnist", "--data-dir=scans")[0] == 0


def test_folder_with_a_few_pictures_is_no_data_set_of_them(call):
    for number in range(10):
        Path(f"{number}.csv").touch()
    assert call(*INIT, "--data-dir=.")[0] == 0
