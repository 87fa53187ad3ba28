"""The server or a client of Flower's FedAvg, for `flower.py`. It runs in an environment that has `flwr`.

    python -m benchmarks.support.flower_party server FILE PORT CLIENTS ROUNDS
    python -m benchmarks.support.flower_party client FILE PORT PARAMETERS LIBRARIES

Each writes its `Meter` to the file, and finds `cert.pem` and `key.pem` in its working folder. A client takes torch
from the folder of libraries, unless its own environment has it.
"""

import sys
from importlib.metadata import version
from pathlib import Path
from typing import Any

from benchmarks.support.measured_site import SAMPLES, Meter, Site


def server(file: Path, address: str, clients: int, rounds: int) -> None:
    """It needs no torch: the first weights come from a client. It counts the bytes of the tensors both ways."""
    from flwr.server import ServerConfig, start_server
    from flwr.server.strategy import FedAvg

    meter, sent, received = Meter(), list[int](), list[int]()

    class Metered(FedAvg):  # type: ignore[misc]
        def configure_fit(self, *arguments: object, **named: object) -> object:
            meter.mark()
            orders = super().configure_fit(*arguments, **named)
            sent.extend(sum(map(len, order.parameters.tensors)) for _, order in orders)
            return orders

        def aggregate_fit(self, server_round: int, results: list[Any], failures: list[object]) -> object:
            if len(results) != clients:
                raise SystemExit(f"round {server_round} has {len(results)} of {clients} updates: {failures}")
            received.extend(sum(map(len, result.parameters.tensors)) for _, result in results)
            return super().aggregate_fit(server_round, results, failures)

    certificate = Path("cert.pem").read_bytes()
    start_server(
        server_address=address,
        config=ServerConfig(num_rounds=rounds),
        strategy=Metered(fraction_evaluate=0.0, min_fit_clients=clients, min_available_clients=clients),
        certificates=(certificate, certificate, Path("key.pem").read_bytes()),
    )
    meter.save(file, sent=sum(sent), received=sum(received), version=version("flwr"))


def client(file: Path, address: str, parameters: int, libraries: str) -> None:
    from flwr.client import NumPyClient, start_client

    sys.path.append(libraries)
    import torch

    site = Site(parameters, "float32")

    class Client(NumPyClient):  # type: ignore[misc]
        def get_parameters(self, config: object) -> object:
            return [tensor.numpy() for tensor in site.model.state_dict().values()]

        def fit(self, parameters: list[Any], config: object) -> object:
            tensors = zip(site.model.state_dict(), map(torch.from_numpy, parameters), strict=True)
            site.model.load_state_dict(dict(tensors))
            site.train_round()
            return self.get_parameters(config), SAMPLES, {}

    start_client(server_address=address, client=Client().to_client(), root_certificates=Path("cert.pem").read_bytes())
    site.meter.save(file)


if __name__ == "__main__":
    role, name, port, size, last = sys.argv[1:]
    if role == "server":
        server(Path(name), f"127.0.0.1:{port}", int(size), int(last))
    else:
        client(Path(name), f"127.0.0.1:{port}", int(size), last)
