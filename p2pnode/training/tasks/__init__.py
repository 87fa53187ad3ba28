"""Defines what a node trains: a model with its data, loss and metric, either built in or the user's own."""
