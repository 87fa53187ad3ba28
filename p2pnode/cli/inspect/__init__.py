"""Commands that read a run's results: models, reports, predictions and evidence."""
