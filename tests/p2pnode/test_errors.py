import errno
from itertools import pairwise

import pytest

from p2pnode.errors import DiskError, full_disk_errors, plain_interrupts


@pytest.mark.parametrize(
    ("number", "kind"), [(errno.ENOSPC, DiskError), (errno.EDQUOT, DiskError), (errno.EACCES, PermissionError)]
)
def test_only_a_full_disk_becomes_an_error_of_the_disk(number, kind):
    with pytest.raises(kind, match="weights"), full_disk_errors():
        raise OSError(number, "it failed", "weights")


def chained(*errors):
    for error, cause in pairwise(errors):
        error.__cause__ = cause
    return errors[0]


def test_interrupt_that_a_library_has_wrapped_is_raised_again():
    with pytest.raises(KeyboardInterrupt), plain_interrupts():
        raise chained(RuntimeError(), ValueError(), KeyboardInterrupt())


def test_other_error_passes_even_if_its_causes_form_a_circle():
    error = RuntimeError("its own cause")
    with pytest.raises(RuntimeError, match="its own cause"), plain_interrupts():
        raise chained(error, ValueError(), error)
