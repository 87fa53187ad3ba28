"""Runs an exported graph, as its user would."""

from p2pnode.export.onnx_file import onnxruntime  # That module turns its telemetry off first.


def run(content, batches):
    """Returns onnxruntime's outputs by name, for each batch of inputs."""
    session = onnxruntime.InferenceSession(content, providers=["CPUExecutionProvider"])
    names = [output.name for output in session.get_outputs()]
    return [dict(zip(names, session.run(names, dict(inputs)), strict=True)) for inputs in batches]
