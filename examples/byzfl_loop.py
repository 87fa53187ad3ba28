"""ByzFL's clients train on digits under ByzFL's attack, with its plain mean and then with p2pnode's rule.

pip install byzfl && python examples/byzfl_loop.py
"""

from collections.abc import Callable

import byzfl
import torch
from sklearn.datasets import load_digits
from torch.nn.functional import interpolate
from torch.utils.data import DataLoader, TensorDataset

import p2pnode

HONEST, F, ROUNDS, LOCAL_STEPS = 5, 2, 30, 10

CLIENT = {"model_name": "logreg_mnist", "loss_name": "CrossEntropyLoss", "nb_labels": 10, "device": "cpu"}
CLIENT |= {"optimizer_name": "SGD", "learning_rate": 0.1, "momentum": 0.0, "weight_decay": 0.0}
CLIENT |= {"milestones": [], "learning_rate_decay": 1.0, "LabelFlipping": False, "store_per_client_metrics": False}

digits = load_digits()
images = interpolate(torch.tensor(digits.images[:, None] / 16).float(), 28)  # ByzFL's model takes MNIST's size.
labels = torch.tensor(digits.target)
train, test = torch.arange(len(labels)).split(1400)


def accuracy_with(rule: Callable[[list[torch.Tensor]], torch.Tensor]) -> float:
    torch.manual_seed(0)
    parts = [TensorDataset(images[rows], labels[rows]) for rows in train.chunk(HONEST)]
    clients = [byzfl.Client(CLIENT | {"training_dataloader": DataLoader(part, 32, shuffle=True)}) for part in parts]
    attackers = byzfl.ByzantineClient({"name": "InnerProductManipulation", "f": F, "parameters": {"tau": 10.0}})
    model = clients[0].get_flat_parameters()
    for _ in range(ROUNDS):
        for client in clients:
            client.set_parameters(model)
            client.compute_model_update(LOCAL_STEPS)
        honest = [client.get_flat_parameters() - model for client in clients]
        model = model + rule(honest + attackers.apply_attack(honest))
    clients[0].set_parameters(model)
    return float((clients[0].model(images[test]).argmax(1) == labels[test]).float().mean())


print(f"plain mean  {accuracy_with(byzfl.Average()):.2f}")
print(f"Aggregator  {accuracy_with(p2pnode.Aggregator(F, ROUNDS, local_steps=LOCAL_STEPS)):.2f}")
