"""The arithmetic of secure aggregation, as specified in `docs/reference/secure-aggregation.md`. No I/O, no torch.

`scheme` has the sizes and the layout. An origin calls `rounding.rounded` and `origin.mask`. Its peers check the result
by `payload.Payload`, and add up the decided ones by `opening.Opening`. `seeds` has all calls of cryptographic
libraries, `proof` the polynomials, and `kernels` the compiled loops.

With shared noise (`docs/reference/shared-noise.md`), x comes from `rounding.with_noise`, and the sum needs a `coin`.
"""
