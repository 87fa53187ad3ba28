"""How good the models and verdicts of honest sites are. `benchmarks.quality` compares training scripts."""
