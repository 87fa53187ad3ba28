"""Updates of a common model: how they are encoded, aggregated and applied, with the same bits on every machine."""
