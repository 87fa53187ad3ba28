"""Makes a site whose rows, model attributes, arguments and file names each have a canary, and recognises these."""

import base64
import random
import string
import struct
from dataclasses import dataclass
from pathlib import Path

import numpy as np

ROWS, COLUMNS = 80, ("age", "pulse", "weight", "height")

MODEL = """
import os, sys, numpy, torch, p2pnode
from torch import nn

FILE = os.environ["CANARY_ROWS"]
rows, other = map(torch.from_numpy, numpy.load(FILE).values())
labels = (rows[:, 0] > 0).long()

class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(4, 3), nn.Tanh(), nn.Linear(3, 2))
        self.file, self.arguments, self.listed = FILE, sys.argv, other.tolist()
        self.rows, self.other, self.array = rows.clone(), other.clone(), other.double().numpy()
        self.register_buffer("unsaved", other.clone(), persistent=False)
        if "{holder}" == "buffer":
            self.register_buffer("saved", rows.clone())
        if "{holder}" == "parameter":
            self.prototypes = nn.Parameter(rows.T.contiguous())

    def get_extra_state(self):
        return rows.clone() if "{holder}" == "extra state" else {{"file": FILE, "other": other}}

    def set_extra_state(self, state):
        pass

    def forward(self, x):
        return self.layers(x)

train, test = (rows[:-10], labels[:-10]), (rows[-10:], labels[-10:])
task = p2pnode.task(Net, train, nn.functional.cross_entropy, test=test, shared=False, local_batch=8)

if __name__ == "__main__":
    import tests.canaries.tap  # a script that starts without the warm server has no tap yet
    model = Net()
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    def loss(model):
        return nn.functional.cross_entropy(model(rows), labels)
    with p2pnode.attach(model, optimizer, data=train, evaluate=lambda one: {{"loss": loss(one).item()}}) as network:
        while not network.finished:
            optimizer.zero_grad()
            loss(model).backward()
            optimizer.step()
"""


@dataclass(frozen=True)
class Site:
    """`canaries` has a word or a list of numbers for each place, and `data` is the file of the rows."""

    name: str
    folder: Path
    data: Path
    canaries: dict

    @property
    def home(self):
        return self.folder / self.name

    @property
    def code(self):
        return self.folder / "job.py"


def plant(chance: random.Random, top, name, kind, holder):
    def word():
        return "".join(chance.choices(string.ascii_lowercase, k=12))

    def record():
        """Its numbers are extreme, so that a minimum or a maximum would show them."""
        return [chance.choice((-1, 1)) * round(chance.uniform(3.1, 3.9), 5) + 3e-6 for _ in COLUMNS]

    canaries = {"row": record(), "attribute": record()}
    canaries |= {place: word() for place in ("cell", "argument", "folder", "data folder", "file name")}
    folder = top / canaries["folder"]
    data = folder / canaries["data folder"] / f"{canaries['file name']}.{'csv' if kind == 'table' else 'npz'}"
    data.parent.mkdir(parents=True)
    rows = [[round(chance.gauss(0, 1), 3) for _ in COLUMNS] for _ in range(ROWS)]
    rows[place := chance.randrange(ROWS)] = canaries["row"]
    if kind == "table":
        lines = [",".join([*COLUMNS, "sex", "ill"])]
        for number, row in enumerate(rows):
            sex = canaries["cell"] if number == place else chance.choice(("female", "male"))
            ill = "yes" if row[0] + chance.gauss(0, 2) > 0 else "no"
            lines.append(",".join([*(f"{one:.6f}" for one in row), sex, ill]))
        data.write_text("\n".join([*lines, ""]))
    else:
        np.savez(data, np.float32(rows), np.float32([canaries["attribute"]]))
        (folder / "job.py").write_text(MODEL.format(holder=holder))
    return Site(name, folder, data, canaries)


def encodings(canary):
    """The likely forms of a word, or of a record and each of its numbers. None is short enough to occur by chance."""
    if isinstance(canary, str):
        whole = [canary.encode(form) for form in ("ascii", "utf-16-le", "utf-32-le")]
        single = [canary.upper().encode()]
    else:
        exact = [float(f"{one:.6f}") for one in canary]
        whole = [np.array(exact, form).tobytes() for form in ("<f2", "<f4", ">f4", "<f8", ">f8")]
        numbers = [*exact, *map(float, np.float32(exact))]
        single = [struct.pack(form, one) for one in numbers for form in ("<f", ">f", "<d", ">d")]
        single += [f"{abs(one):.9f}"[:8].encode() for one in numbers]
    texts = [base64.b64encode(bytes(shift) + one)[4:-4] for one in whole for shift in range(3)]
    return {*whole, *single, *(one.hex().encode() for one in whole), *(one for one in texts if len(one) >= 8)}


def found_in(content, site):
    """The places of the site whose canaries are in these bytes."""
    return [place for place, canary in site.canaries.items() if any(one in content for one in encodings(canary))]
