"""Commands that study networks on one machine: testnets, simulations, experiments and plans."""
