"""Handles a model's weights: lays them out as one flat vector, copies them between devices, and stores them in
files.
"""
