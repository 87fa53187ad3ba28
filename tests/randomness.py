"""Seeds the global randomness, and tells whether anything was drawn from it.

Torch loads late, after `conftest.py` has limited its threads.
"""

import random

import numpy as np


def seed_global_randomness():
    import torch

    random.seed(0)
    np.random.seed(0)
    if torch.accelerator.is_available():
        torch.manual_seed(0)
    else:  # that call would note its stack for each kind of device, which takes as long as most tests
        torch.default_generator.manual_seed(0)


def random_state():
    """The state of all global randomness on the CPU. Two states are equal if nothing was drawn between them."""
    import torch

    of_numpy = np.random.get_state(legacy=False)
    key = of_numpy["state"].pop("key").tobytes()
    return torch.get_rng_state().numpy().tobytes(), key, of_numpy, random.getstate()
