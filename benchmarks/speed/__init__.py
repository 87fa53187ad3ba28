"""How long rules, links and whole networks take, and how that grows with the model and the members."""
