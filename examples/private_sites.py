r"""Few samples at each site, for runs with privacy: the model of non_iid.py on 6,000 images of Fashion-MNIST.

    p2pnode testnet --task examples/private_sites.py:task --data-dir data/fashion-mnist --nodes 5 --alpha 0.5 \
      --secure-aggregation --privacy 3 --shared-noise --attack false-labels
"""

from functools import partial
from pathlib import Path

from non_iid import net, read
from torch import Tensor, nn

import p2pnode

SAMPLES = 6000


def train(folder: Path) -> tuple[Tensor, Tensor]:
    images, labels = read("train", folder)
    return images[:SAMPLES], labels[:SAMPLES]


task = p2pnode.task(net, train, nn.functional.cross_entropy, test=partial(read, "t10k"), steps=50, lr=0.01)
