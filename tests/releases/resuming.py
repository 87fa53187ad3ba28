"""Resumes a frozen network of `consensus`, and checks the model that its members export."""

import uvloop

from tests.running_nodes import make, run_all


def resume(homes, rounds=40):
    """Runs the nodes from their saved rounds to the end, and returns their results. No file may be unusable."""

    async def work():
        nodes = [make(home) for home in homes]
        assert all(8 <= node.worker.model_step < rounds / 2 for node in nodes)
        results = await run_all(*nodes)
        assert not any("file unusable" in dict(node._log.events) for node in nodes)
        return results

    results = uvloop.run(work())
    assert [(result.steps, result.failure) for result in results] == [(rounds, None)] * len(homes)
    return results


def assert_one_certified_model(homes, frozen, call):
    """Every member exports the same file, and `verify-model` accepts it under the release's own genesis."""
    exported = [frozen / f"{home.path.name}.safetensors" for home in homes]
    for home, file in zip(homes, exported, strict=True):
        assert call("export", home.path, file)[0] == 0
        assert call("verify-model", file, "--genesis", frozen / "genesis.json")[0] == 0
    assert len({file.read_bytes() for file in exported}) == 1
