"""The end of a run with one model: the closing round, what members sign of the model, and its certificate."""
