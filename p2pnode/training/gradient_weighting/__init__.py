"""Weighs a site's update by the site's share of the gradients' size, so that each weight follows the sites that use it.

Adam divides each gradient by its usual size at that site. A site that lacks a class or a word has tiny gradients for
its weights, and Adam makes full steps of them. In a plain mean, four sites that know nothing about a weight then
outvote the one that does. Pooled training would divide all gradients by one common size instead.

A *gradient size* is the root of an optimizer's second moment, averaged over a row or a column of a tensor. Each site
states its sizes beside its update. In the next round, it multiplies each weight's change by its own size, divided by
the mean size of all sites. Only the sender computes that factor. So it needs no equal bits, and the aggregation rule,
the outer step and the certificate do not know of it. The rule reads the stated sizes, too; see
`p2pnode.aggregation.gradient_sizes`.

- `observer` follows a site's optimizers. It reads their second moments through `moments`, and finds through `writes`
  the tensors that something else has written, which are not weighed. `reach` bounds the optimizers' own steps.
- `sizes` defines the bytes in which a site states its sizes.
- `weighting` keeps the sites' sizes from round to round, and `factors` applies them to an update.
- `tensor_sizes` takes their place under masks, where nothing is weighed.
"""
