"""Tables of hospitals, and what tests of invitations read from the commands' output."""

import json
import re

import numpy as np

from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import Home
from tests.loopback import free_ports


def write_table(file, seed, wards=("east", "west"), rows=120):
    """Patients who are ill if their pulse is high for their age. Each hospital's have another age."""
    random = np.random.default_rng(seed)
    age, pulse = random.normal(50 + 3 * seed, 10, rows), random.normal(75, 12, rows)
    lines = (
        f"{a:.1f},{p:.1f},{wards[i % len(wards)]},{'yes' if p + a / 2 > 102 else 'no'}"
        for i, (a, p) in enumerate(zip(age, pulse, strict=True))
    )
    file.write_text("\n".join(["age,pulse,ward,ill", *lines]) + "\n")
    return file.name


def invitations(founder):
    """By site."""
    founder.wait_for(r"waiting for")
    return {site: text for text, site in re.findall(r"p2pnode join (p2pnode1_([\w-]+?)_\w+)", founder.out)}


def short_names(*commands):
    return {re.search(r"^name +(\S+)$", command.ends().out, re.MULTILINE)[1] for command in commands}


class Consortium:
    """Hospitals without an open port, which meet at a relay on loopback. Each home has its site's name.

    Args:
        start: as `Commands.within` gives it for this folder.
    """

    def __init__(self, start, folder):
        self.start, self.folder = start, folder

    def open_relay(self):
        """The command of a new relay, and its URL."""
        port = free_ports(1)[0]
        relay = self.start("relay", f"relay-{port}", f"--listen=127.0.0.1:{port}")
        return relay, relay.wait_for(r"(ws://\S+/\S+)\s")[1]

    def found(self, names, *options, target="ill"):
        founder, others = names[0], ",".join(names[1:])
        data = self._table(founder), *([f"--target={target}"] if target else [])
        inviting = self.start("invite", founder, f"--site={others}", *data, "--steps=2", *options)
        short_names(inviting, *[self.join(name, text) for name, text in invitations(inviting).items()])

    def join(self, name, invitation, *options):
        return self.start("join", invitation, self._table(name), "--yes", *options)

    def approve_next(self, names, *options):
        return [self.start("next", "approve", name, "--yes", *options) for name in names]

    def run(self, name):
        config = self.home(name).config
        if "compare" not in (text := config.read_text(encoding="utf-8")):  # training alone takes most of the time
            config.write_text(f"{text}compare = false\n", encoding="utf-8")
        return self.start("run", name)

    def certified_model(self, names, running=()):
        """The one model of these sites, after their run. `running` are the nodes that have begun, by name."""
        for node in [dict(running).get(name) or self.run(name) for name in names]:
            node.ends()
        assert all(json.loads(self.home(name).result.read_bytes())["certified"] for name in names)
        (model,) = {self.home(name).model.read_bytes() for name in names}
        return model

    def home(self, name):
        return Home(self.folder / name)

    def genesis(self, name):
        return Genesis.load(self.home(name).genesis)

    def keys(self, name):
        return {member.name: member.public_key for member in self.genesis(name).members}

    def files(self, name):
        """All that a refused command must leave as it is."""
        home = self.home(name)
        return {file: file.read_bytes() for file in home.path.rglob("*") if file.is_file() and file != home.pid}

    def _table(self, name):
        return f"--table={write_table(self.folder / f'{name}.csv', 1 + ord(name[0]) % 4)}"
