"""Data taggants: sign a data set, and find out later whether a model was trained on it.

    keys = make_keys(features, labels, method="matching")
    keys.write(Path("keys.safetensors"))          # secret; publish its commitment before anybody trains
    signed = sign(features, labels, keys, Net)    # publish these instead of the features
    audit(keys, suspect).p                        # the chance of as many hits without the signed data

The owner draws secret patterns, each with a secret class, and hides them in images of this class. A model that learned
from these images sees a faint sign of the class in the pattern. The audit adds each pattern to some images, and counts
the patterns whose own class the model then answers more often than any other.

Source: data taggants (arXiv 2410.09101). The method `matching` alters images by gradient matching, as the paper does,
but without its augmentation and perceptual loss; `pattern` only adds the patterns. The paper asks about a secret image;
here the question is what a pattern changes. And the hardest images are signed, not random ones: where the class is
clear, a network looks for no other sign of it.
"""

from p2pnode.taggants.audit import Audit, audit, chance
from p2pnode.taggants.keys import Keys, make_keys
from p2pnode.taggants.signing import sign

__all__ = ["Audit", "Keys", "audit", "chance", "make_keys", "sign"]
