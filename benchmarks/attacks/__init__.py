"""How much harm attackers do, and how much of it the defences prevent. `benchmarks.backdoors` plants triggers."""
