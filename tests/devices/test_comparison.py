"""The tests that are written for a real GPU, and are skipped without one, also run on the imitated one."""

from tests.comparison.test_gpu import *  # noqa: F403
from tests.p2pnode.training import test_devices
from tests.p2pnode.training.parameters.test_transfers import (  # noqa: F401
    small_chunks,
    test_any_layout_and_dtype_is_written_and_read_in_the_vectors_order,
    test_update_has_the_marked_weights_while_the_gpu_trains_on,
)


def test_training_on_the_second_gpu_leaves_the_first_free(children_have_gpus, warm):
    test_devices.test_training_on_the_second_gpu_leaves_the_first_free()
