"""A workload that needs no file: each site has its own topics, and most words occur at one site only."""

import torch
from torch import nn

from benchmarks.quality.workloads import Adam, Workload, constant

TOPICS_PER_SITE, WORDS_PER_TOPIC, COMMON_WORDS, LENGTH, ROWS = 4, 20, 50, 6, 400


def workload(data, seed, sites):
    """A text has two words of its topic, and is filled with words that all sites use."""
    random, topics = torch.Generator().manual_seed(seed), sites * TOPICS_PER_SITE
    labels = torch.arange(topics).repeat_interleave(ROWS // TOPICS_PER_SITE)

    def texts():
        own = WORDS_PER_TOPIC * labels[:, None] + torch.randint(WORDS_PER_TOPIC, (len(labels), 2), generator=random)
        common = torch.randint(COMMON_WORDS, (len(labels), LENGTH - 2), generator=random)
        return torch.cat([COMMON_WORDS + own, common], 1), labels

    def model():
        return nn.Sequential(nn.EmbeddingBag(COMMON_WORDS + topics * WORDS_PER_TOPIC, 16), nn.Linear(16, topics))

    return Workload(model, texts(), texts(), list(torch.arange(len(labels)).split(ROWS)), Adam, 0.02, constant, 120, 16)
