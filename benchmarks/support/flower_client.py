"""Times a client of Flower's SecAgg+, for `secure_aggregation.py`. It runs in an environment that has `flwr`.

    python flower_client.py CLIENTS PARAMETERS

Each line of input starts a round, in which all clients are neighbours and the settings are Flower's defaults. The
answer is a line of JSON about one client's masking stage. Its exchange of keys and the server's work are not timed.
"""

import json
import sys
import time
from importlib import import_module
from importlib.metadata import version

import numpy as np


def one_round(clients: int, parameters: int) -> dict[str, object]:
    from flwr.common import ndarrays_to_parameters
    from flwr.common.secure_aggregation.secaggplus_constants import Key

    client = import_module("flwr.client.mod.secure_aggregation.secaggplus_mod")
    settings = {
        Key.SAMPLE_NUMBER: clients,
        Key.SHARE_NUMBER: clients,
        Key.THRESHOLD: clients - 1,
        Key.CLIPPING_RANGE: 8.0,
        Key.TARGET_RANGE: 2**22,
        Key.MOD_RANGE: 2**32,
        Key.MAX_WEIGHT: 1000.0,
    }
    states = [client.SecAggPlusState(nid=number) for number in range(clients)]
    keys = {str(state.nid): list(client._setup(state, settings).values()) for state in states}
    shares = [client._share_keys(state, keys) for state in states]
    received = {
        Key.SOURCE_LIST: list(range(1, clients)),
        Key.CIPHERTEXT_LIST: [each[Key.CIPHERTEXT_LIST][each[Key.DESTINATION_LIST].index(0)] for each in shares[1:]],
    }
    update = ndarrays_to_parameters([np.random.default_rng(0).standard_normal(parameters, np.float32)])
    began = time.process_time()
    sent = client._collect_masked_vectors(states[0], received, 500, update)
    seconds = time.process_time() - began
    return {"seconds": seconds, "bytes": sum(map(len, sent[Key.MASKED_PARAMETERS])), "version": version("flwr")}


if __name__ == "__main__":
    for _line in sys.stdin:
        print(json.dumps(one_round(*map(int, sys.argv[1:]))), flush=True)
