"""Measures how good a model is on a site's data, and whether the network's model beats one that the site trains
alone.
"""
