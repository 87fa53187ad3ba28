"""Compares the coefficients and estimates of Newton's method with those of statsmodels, lifelines and R."""
