"""The models of six tiny tasks, and their usual learning rates."""

import torch
from torch import nn

from benchmarks.diagnosis.networks import NetworkPlan

RATES = {
    "digits": {"adam": 0.01, "sgd": 0.05},
    "table": {"adam": 0.005, "sgd": 0.01},
    "mlp": {"adam": 0.005, "sgd": 0.04},
    "cnn": {"adam": 0.004, "sgd": 0.02},
    "questions": {"adam": 0.02, "sgd": 0.4},
    "letters": {"adam": 0.01, "sgd": 0.1},
}

WORDS, INTENTS, LETTERS = 1000, 20, 65


def initial_model(plan: NetworkPlan) -> nn.Module:
    torch.manual_seed(plan.seed)
    match plan.task:
        case "digits":
            return _perceptron(64, 32, 10)
        case "table":
            return _perceptron(10, 32, 1)
        case "mlp":
            return _perceptron(196, 48, 10)
        case "cnn":
            convolution = nn.Unflatten(1, (1, 14, 14)), nn.Conv2d(1, 8, 3, 2), nn.BatchNorm2d(8), nn.ReLU()
            return nn.Sequential(*convolution, nn.Flatten(), _perceptron(288, 32, 10))
        case "questions":
            return nn.Sequential(nn.EmbeddingBag(WORDS, 16, padding_idx=0), nn.Linear(16, INTENTS))
    return nn.Sequential(nn.Embedding(LETTERS, 8), nn.Flatten(), _perceptron(32, 48, LETTERS))


def _perceptron(inputs: int, hidden: int, outputs: int) -> nn.Module:
    return nn.Sequential(nn.Linear(inputs, hidden), nn.ReLU(), nn.Linear(hidden, outputs))
