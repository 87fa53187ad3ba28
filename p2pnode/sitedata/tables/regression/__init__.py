"""Fits the linear model of a table by Newton's method, and computes a study's estimates from the sites' sums.

`docs/specification/estimates.md` describes both results. Each has two halves. A site computes sums over its own rows,
in any way that it likes. All members then take the same step from everybody's sums, and must get the same bits.

| result | at each site | at all members |
| --- | --- | --- |
| the model, for predictions | `site_model` | `model_fit`, with `matrices` and `defence` against liars |
| the estimates, for a paper | `site_study` | `study` with `study_fit` and `fit_rows`, and `estimates` |

`sendable`, `small_cells`, `likelihoods` and `terms` serve the sites.
`statements`, `newton` and `algebra` serve all members.
`agreement` has the rule that keeps one liar from steering the `study_notes`, or the marks of `undetermined`.
"""
