"""Keeps one account of each member's updates, which the status, the dashboard, the summary and the reports all show.

`measures` compares the updates of one step, `book` averages these figures over the run, `outliers` decides which
members stand out, and `account` says so. `words` has what the views make of an account. No model depends on any of
this, and no message carries it.
"""
