"""What one member can read about the others' texts in its own home, without and with secure aggregation.

    python examples/curious_member.py
    python examples/curious_member.py --secure-aggregation

Five sites train a bag-of-words classifier on generated texts. Each site also has 20 words of its own, as names would
be. Afterwards the script decodes the updates that node0 has stored. An update moves only the words that its site has
seen, so it shows which words those are. With secure aggregation, node0 has no update that it can decode.

All options go to `p2pnode testnet`. It needs no download.
"""

import os
import subprocess
import sys
import tempfile
from pathlib import Path

import numpy as np

from p2pnode.config.genesis import Genesis
from p2pnode.node.rounds.payloads import PEER_UPDATE
from p2pnode.protocols.header import DIGEST_BYTES
from p2pnode.protocols.rounds.plan import TRAINING
from p2pnode.storage.round_log import RoundLog
from p2pnode.updates.payload import UpdateFormat

SITES, OWN_WORDS, COMMON_WORDS, WIDTH, CLASSES = 5, 20, 200, 16, 4
WORDS = SITES * OWN_WORDS + COMMON_WORDS


def train() -> None:
    """A site's script. A text is one of the site's own words, and eight common ones that show its class."""
    import torch

    import p2pnode

    site = int(os.environ.get("P2PNODE_INDEX", 0))
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.EmbeddingBag(WORDS, WIDTH), torch.nn.Linear(WIDTH, CLASSES))
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    torch.manual_seed(site)
    with p2pnode.attach(model, optimizer) as network:
        while not network.finished:
            labels = torch.randint(CLASSES, (16, 1))
            own = site * OWN_WORDS + torch.randint(OWN_WORDS, (16, 1))
            common = SITES * OWN_WORDS + CLASSES * torch.randint(COMMON_WORDS // CLASSES, (16, 8)) + labels
            torch.nn.functional.cross_entropy(model(torch.cat([own, common], 1)), labels[:, 0]).backward()
            optimizer.step()
            optimizer.zero_grad()


def peers_updates(home: Path, network: bytes) -> list[np.ndarray]:
    """The bytes of the updates that the member has received in training rounds."""
    records = RoundLog(home / "rounds", network).recover()
    return [data[DIGEST_BYTES:] for kind, slot, _, data in records if (kind, slot.exchange) == (PEER_UPDATE, TRAINING)]


def look_into(home: Path) -> None:
    genesis = Genesis.load(home / "genesis.json")
    form = UpdateFormat(genesis.resolved_recipe.consensus.codec, WORDS * WIDTH + CLASSES * (WIDTH + 1))
    stored = [update[: form.nbytes] for update in peers_updates(home, genesis.network)]  # scores may follow
    decoded = [form.decode(update) for update in stored if form.is_valid(update)]
    traced: set[int] = set()
    for update in decoded:
        moved = np.flatnonzero(update[: SITES * OWN_WORDS * WIDTH].reshape(-1, WIDTH).any(1))
        if len(set(moved // OWN_WORDS)) == 1:  # the words of one site alone
            traced.update(moved.tolist())
    print(f"node0 has stored {len(stored)} updates of its peers, and can decode {len(decoded)}.")
    print(f"It traces {len(traced)} of their {(SITES - 1) * OWN_WORDS} own words to a single site.")


def main(options: list[str]) -> None:
    with tempfile.TemporaryDirectory() as folder:
        out = Path(folder, "net")
        testnet = ["testnet", "--out", str(out), "--nodes", str(SITES), "--byzantine", "0", "--f", "1", "--steps", "3"]
        command = [sys.executable, "-m", "p2pnode", *testnet, *options, "--", sys.executable, __file__, "train"]
        if failure := subprocess.run(command, stdout=subprocess.DEVNULL, check=False).returncode:
            sys.exit(failure)
        look_into(out / "node0")


if __name__ == "__main__":
    if sys.argv[1:] == ["train"]:
        train()
    else:
        main(sys.argv[1:])
