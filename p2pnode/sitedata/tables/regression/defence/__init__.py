"""Limits what f liars can do to a single term of the model.

The network's rule and `matrices` bound a liar's pull by its length, and so grant it the same room in every direction.
Without masks, `term_pulls` narrows that room for each term, and `clear_effects` keeps the signs on which the honest
sites agree, unless `pooled_fits` reverse them. Under masks, `false_curvature` keeps a false matrix from
stopping the fit.
"""
