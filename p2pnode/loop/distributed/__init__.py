"""Lets several processes act as one site, under `torchrun` and FSDP2."""
