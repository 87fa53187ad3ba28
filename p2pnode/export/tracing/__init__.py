"""Traces a torch module into an ONNX graph, and finds the sizes of inputs for which that trace may not hold."""
