"""Each private name of another library that the source uses is asserted here, on a real object of that library.

No dependency has an upper bound, and `getattr` with a default hides a name that is gone. So an upgrade fails here.
The search finds underscore names in attributes, in imports, and in strings that could name an attribute.
"""

import _thread
import ast
import asyncio
import concurrent.futures.thread
import ctypes
import inspect
import io
import os
import random
import re
import sys
import threading
import time
from collections import defaultdict, namedtuple
from pathlib import Path
from unittest.mock import patch

import lightning
import mypy
import numpy as np
import openpyxl
import pandas as pd
import peft
import pyarrow as pa
import pytest
import torch
import transformers
from torch import distributed, nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.utils import prune
from torch.testing._internal.distributed.fake_pg import FakeStore
from torch.utils.data import DataLoader

from p2pnode.arrays.replay import traced
from p2pnode.training.differential_privacy.precision import true_float32
from tests.test_architecture import ROOT, sources

pytestmark = pytest.mark.long


PRIVATE = re.compile(r"_(?!_.*__$)_?[A-Za-z]\w*")
"""Matches a whole name. A name such as `__init__` belongs to the language."""

NOT_FOREIGN = {
    "_call_back": "the status knows this method of our own `Worker`",
    "_own": "an attack writes into our own store of vectors",
    "_p2pnode": "names our service in mDNS",
    "_serve_callback": "the callbacks call it on our own `Network`",
    "_tcp": "names that service's protocol",
    "_u": "ends the name of a spectral norm's vector in a state_dict",
    "_v": "likewise",
    "_time": "ends the names of Trainer's metrics",
}
"""What the search finds, though it is no private name of another library."""

QUIET_TRAINER = {"accelerator": "cpu", "devices": 1, "logger": False, "enable_progress_bar": False}

CHECKS = {}
"""For each private name, the test that asserts it."""


def asserts(*names):
    def register(test):
        CHECKS.update(dict.fromkeys(names, test))
        return test

    return register


def relevant_nodes(source):
    """Returns the nodes of a module's syntax tree that can hold a name, each before those inside it."""
    kinds = (ast.stmt, ast.Name, ast.Attribute, ast.JoinedStr, ast.Constant)
    return [node for node in ast.walk(ast.parse(source)) if isinstance(node, kinds)]


def definitions(nodes):
    """Yields the names that a module gives to its own functions, classes, variables and attributes."""
    for node in nodes:
        match node:
            case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name) | ast.ClassDef(name=name):
                yield name
            case ast.Name(id=name, ctx=ast.Store()):
                yield name
            case ast.Attribute(value=ast.Name(id="self" | "cls"), attr=name, ctx=ast.Store()):
                yield name


def mentions(nodes):
    """Yields each name that a module looks up, and where: in a "library", in "self", or in an "unknown" object."""
    libraries = set()
    for node in nodes:
        if isinstance(node, ast.Import | ast.ImportFrom):
            for alias in node.names:
                path = [*(getattr(node, "module", None) or "").split("."), *alias.name.split(".")]
                if "p2pnode" not in path:
                    libraries.add(alias.asname or alias.name.partition(".")[0])
                    yield from ((part, "library") for part in path)
    continuations = set()
    for node in nodes:
        match node:
            case ast.Attribute(value=owner, attr=name):
                yield name, place_of(owner, libraries)
            case ast.JoinedStr(values=parts):
                continuations.update(parts[1:])  # in f"{name}_loss", no name begins with the underscore
            case ast.Constant(value=str(text)) if re.fullmatch(r"[\w.]+", text):
                names = text.split(".")
                yield from ((name, "unknown") for name in (names[1:] if node in continuations else names))


def place_of(owner, libraries):
    match owner:
        case ast.Name(id="self" | "cls") | ast.Call(func=ast.Name(id="super")):
            return "self"
    while isinstance(owner, ast.Attribute):
        owner = owner.value
    return "library" if isinstance(owner, ast.Name) and owner.id in libraries else "unknown"


def foreign_names(texts):
    """Returns the files that use each private name of another library, given the source of each file.

    An object may inherit a name of ours from any file. Of other objects, a file uses only the names that it defines.
    So a library's `_version` is found even if one of our classes has an attribute of this name.
    """
    modules = {file: relevant_nodes(text) for file, text in texts.items()}
    defined = {file: set(definitions(nodes)) for file, nodes in modules.items()}
    anywhere, found = set().union(*defined.values()), defaultdict(set)
    for file, nodes in modules.items():
        own = {"library": (), "self": anywhere, "unknown": defined[file]}
        for name, place in mentions(nodes):
            if PRIVATE.fullmatch(name) and name not in own[place]:
                found[name].add(file)
    return dict(found)


def test_each_private_name_in_the_source_has_a_check_and_each_check_a_use():
    files = sources("p2pnode", "protocols")
    found = foreign_names({str(file.relative_to(ROOT)): file.read_bytes() for file in files})
    listed = CHECKS.keys() | NOT_FOREIGN.keys()
    unchecked = {name: files for name, files in found.items() if name not in listed}
    assert not unchecked, "Use a public name, or add a test with @asserts to this file."
    assert not listed - found.keys(), "The source no longer uses these names. Delete their entries."


@pytest.mark.parametrize(
    ("source", "names"),
    [
        ("model.config._commit", {"_commit"}),
        ("getattr(config, '_commit', None), hasattr(a, '_b'), vars(a)['_c']", {"_commit", "_b", "_c"}),
        ("from torch._inner.deep import _Base; import numpy._core", {"_inner", "_Base", "_core"}),
        ("import_module('torch._inner'); name.replace('_wrapped.', '')", {"_inner", "_wrapped"}),
        ("import os\ndef _exit(): os._exit(1)", {"_exit"}),
        ("self._inherited, self._ours, super()._ours(), other.__dict__", {"_inherited"}),
        ("f'{name}_loss', f'{name}._inner', f'_step_{when}'", {"_inner", "_step_"}),
        ("tensor._ours", {"_ours"}),
        ("self._here = other._here", set()),
    ],
)
def test_search_finds_each_kind_of_use(source, names):
    assert foreign_names({"file": source, "other file": "self._ours = 1"}).keys() == names


@asserts("_fields", "_replace")
def test_named_tuples():
    pair = namedtuple("Pair", "a b")(1, 2)
    assert (pair._fields, pair._replace(b=3)) == (("a", "b"), (1, 3))


@asserts("_current_frames", "_exit", "_getframe")
def test_documented_functions_of_the_interpreter():
    assert "without normal exit processing" in os._exit.__doc__
    assert sys._current_frames()[threading.get_ident()] is sys._getframe()
    assert sys._getframe().f_code is test_documented_functions_of_the_interpreter.__code__


@asserts("_get_running_loop", "_set_running_loop")
def test_asyncio_lets_another_loop_be_the_running_one():
    assert asyncio._get_running_loop() is None
    asyncio._set_running_loop(loop := asyncio.AbstractEventLoop())
    try:
        assert asyncio.get_running_loop() is loop
    finally:
        asyncio._set_running_loop(None)


@asserts("_register_atexit")
def test_threading_keeps_functions_to_call_before_it_joins_its_threads():
    calls = []
    with patch.object(threading, "_threading_atexits", []) as registered:
        threading._register_atexit(calls.append, "called")
    for function in registered:
        function()
    assert calls == ["called"]


@asserts("_workers")
def test_iterator_of_a_loader_lists_its_worker_processes():
    batches = iter(DataLoader(range(2), num_workers=1, multiprocessing_context="fork"))
    assert [worker.is_alive() for worker in batches._workers] == [True]


@asserts("_worker_pids_set", "_remove_worker_pids")
def test_iterator_of_a_loader_lists_its_workers_for_the_handler_of_sigchld():
    batches = iter(DataLoader(range(2), num_workers=1, multiprocessing_context="fork"))
    assert batches._worker_pids_set
    torch._C._remove_worker_pids(id(batches))
    batches._worker_pids_set = False
    with pytest.raises(ValueError, match="Cannot find worker information"):
        torch._C._remove_worker_pids(id(batches))
    assert len(list(batches)) == 2


@asserts("_inst", "_rand")
def test_global_generators():
    assert random.random.__self__ is random._inst
    assert np.random.mtrand._rand._bit_generator is np.random.get_bit_generator()


@asserts("_HANDLER")
def test_type_of_signal_handlers_is_only_for_mypy():
    stubs = Path(mypy.__file__).with_name("typeshed") / "stdlib/signal.pyi"
    assert "_HANDLER" in definitions(relevant_nodes(stubs.read_bytes()))


@asserts("_reader")
def test_parser_of_sheets_yields_what_its_method_makes_of_each_cell():
    cells = '<sheetData><row r="3"><c r="B3"/></row></sheetData><mergeCells><mergeCell ref="A1:A2"/></mergeCells>'
    markup = f'<worksheet xmlns="{openpyxl.xml.constants.SHEET_MAIN_NS}">{cells}</worksheet>'
    parser = openpyxl.worksheet._reader.WorkSheetParser(io.BytesIO(markup.encode()), [])
    with patch.object(parser, "parse_cell", lambda element: element.get("r")):
        assert list(parser.parse()) == [(3, ["B3"])]
    assert [one.ref for one in parser.merged_cells.mergeCell] == ["A1:A2"]


@asserts("_DummyThread")
def test_thread_that_python_has_not_started_gets_a_placeholder():
    found = concurrent.futures.Future()
    _thread.start_new_thread(lambda: found.set_result(threading.current_thread()), ())
    assert isinstance(found.result(60), threading._DummyThread)
    assert not isinstance(threading.current_thread(), threading._DummyThread)


@asserts("_version")
def test_tensor_counts_its_writes():
    tensor = torch.zeros(2)
    assert (tensor._version, tensor.add_(1)._version) == (0, 1)


@asserts("_backward_hooks", "_post_accumulate_grad_hooks")
def test_parameter_lists_its_hooks():
    parameter = nn.Parameter(torch.zeros(1))
    assert not parameter._backward_hooks
    assert not parameter._post_accumulate_grad_hooks
    parameter.register_hook(before := lambda gradient: None)
    parameter.register_post_accumulate_grad_hook(after := lambda parameter: None)
    assert list(parameter._backward_hooks.values()) == [before]
    assert list(parameter._post_accumulate_grad_hooks.values()) == [after]


@asserts("_optimizer_step_", "_optimizer_step_post_hooks")
def test_optimizer_lists_its_hooks():
    optimizer = torch.optim.SGD([nn.Parameter(torch.zeros(1))])
    optimizer.register_step_pre_hook(before := lambda *_: None)
    optimizer.register_step_post_hook(after := lambda *_: None)
    assert list(optimizer._optimizer_step_pre_hooks.values()) == [before]
    assert list(optimizer._optimizer_step_post_hooks.values()) == [after]


@asserts("_make_per_tensor_quantized_tensor", "_make_per_channel_quantized_tensor")
@pytest.mark.filterwarnings("ignore:.*quantiz.*deprecated")
def test_quantized_tensors_are_made_from_their_integers():
    values = torch.tensor([[3], [5]], dtype=torch.int8)
    assert torch._make_per_tensor_quantized_tensor(values, 0.5, 1).dequantize().tolist() == [[1], [2]]
    scales, zeros = torch.tensor([1.0, 2.0], dtype=torch.float64), torch.tensor([0, 1])
    assert torch._make_per_channel_quantized_tensor(values, scales, zeros, 0).dequantize().tolist() == [[3], [8]]


@asserts("_parameters", "_buffers", "_non_persistent_buffers_set", "_extra_state")
def test_layer_keeps_its_tensors_in_tables():
    class Layer(nn.Linear):
        def get_extra_state(self):
            return "state"

    layer = Layer(1, 1)
    layer.register_buffer("saved", torch.zeros(1))
    layer.register_buffer("unsaved", torch.ones(1), persistent=False)
    assert vars(layer)["_parameters"]["weight"] is layer.weight
    assert layer._buffers == {"saved": layer.saved, "unsaved": layer.unsaved}
    assert layer._non_persistent_buffers_set == {"unsaved"}
    assert layer.state_dict()["_extra_state"] == "state"


@asserts("_NormBase", "_BatchNorm", "_DropoutNd")
def test_base_classes_of_layers():
    def layers_of(base):
        return {name for name, each in vars(nn).items() if isinstance(each, type) and issubclass(each, base)}

    batch = {f"{lazy}BatchNorm{rank}d" for lazy in ("", "Lazy") for rank in "123"} | {"SyncBatchNorm"}
    instance = {f"{lazy}InstanceNorm{rank}d" for lazy in ("", "Lazy") for rank in "123"}
    assert layers_of(nn.modules.batchnorm._BatchNorm) == batch
    assert layers_of(nn.modules.batchnorm._NormBase) == batch | instance
    assert layers_of(nn.modules.dropout._DropoutNd) == {name for name in vars(nn) if "Dropout" in name}


@asserts("_orig_mod", "_torchdynamo_orig_callable")
def test_compiled_objects_keep_their_originals():
    compiled = torch.compile(layer := nn.Linear(1, 1), backend="eager")
    assert compiled._orig_mod is layer
    assert "_orig_mod.weight" in compiled.state_dict()
    assert torch.compile(loss := lambda x: x.sum(), backend="eager")._torchdynamo_orig_callable is loss


@asserts("_checkpoint_wrapped_module")
def test_checkpoint_wrapper_renames_parameters_but_not_the_state_dict():
    wrapped = nn.Sequential(checkpoint_wrapper(nn.Linear(1, 1, bias=False)))
    assert list(dict(wrapped.named_parameters())) == ["0._checkpoint_wrapped_module.weight"]
    assert list(wrapped.state_dict()) == ["0.weight"]


@asserts("_C")
def test_extension_of_torch_is_a_shared_library():
    library = ctypes.CDLL(torch._C.__file__)
    assert library.PyInit__C
    assert sys.platform != "linux" or (library.GOMP_parallel_start and library.GOMP_parallel_end)


@asserts("_are_functorch_transforms_active", "_DisableFuncTorch", "_has_storage")
def test_transforms_are_visible_and_can_be_left():
    seen, outer = [], torch.zeros(1)

    def function(tensor):
        seen.append((torch._C._are_functorch_transforms_active(), torch._C._has_storage(tensor)))
        with pytest.raises(RuntimeError):
            outer.add_(1)
        with torch._C._DisableFuncTorch():
            outer.add_(1)
        return tensor.sum()

    torch.func.vmap(torch.func.grad(function))(torch.zeros(1, 1))
    assert (seen, outer.item()) == ([(True, False)], 1)
    assert (torch._C._are_functorch_transforms_active(), torch._C._has_storage(outer)) == (False, True)


@asserts("_get_cudnn_allow_tf32", "_set_cudnn_allow_tf32", "_get_onednn_allow_tf32", "_set_onednn_allow_tf32")
def test_older_switches_of_tensorfloat32():
    with true_float32():  # restores them
        for allowed in (True, False):
            torch._C._set_cudnn_allow_tf32(allowed)
            assert torch._C._get_cudnn_allow_tf32() is torch.backends.cudnn.allow_tf32 is allowed
    assert torch._C._get_onednn_allow_tf32() is torch.backends.mkldnn.allow_tf32
    assert callable(torch._C._set_onednn_allow_tf32)


@asserts("_get_fp32_precision_getter", "_set_fp32_precision_setter")
def test_newer_switches_of_tensorfloat32():
    with true_float32():
        torch._C._set_fp32_precision_setter("cuda", "conv", "ieee")
        assert torch._C._get_fp32_precision_getter("cuda", "conv") == "ieee"
        assert torch.backends.cudnn.conv.fp32_precision == "ieee"


@asserts("_current_graph_task_id")
def test_each_backward_pass_has_its_own_number():
    parameter, seen = nn.Parameter(torch.zeros(1)), []
    parameter.register_hook(lambda _: seen.append(torch._C._current_graph_task_id()))
    for _ in range(2):
        parameter.sum().backward()
    assert torch._C._current_graph_task_id() == -1
    assert len(set(seen) - {-1}) == 2


@pytest.fixture
def two_ranks():
    """The mesh of a process group whose other rank is imaginary."""
    distributed.init_process_group("fake", store=FakeStore(), rank=0, world_size=2)
    yield init_device_mesh("cpu", (2,))
    distributed.destroy_process_group()


@asserts("_local_tensor", "_get_fsdp_state", "_fsdp_param_groups", "_fsdp_param_group", "_to_sharded")
def test_sharded_layer_shows_its_shards_and_drops_gathered_copies(two_ranks):
    layer = fully_shard(nn.Linear(3, 4), mesh=two_ranks)
    sharded, state = layer.weight, layer._get_fsdp_state()
    assert (type(sharded).__name__, sharded._local_tensor.shape) == ("DTensor", (2, 3))
    (group,) = state._fsdp_param_groups if hasattr(state, "_fsdp_param_groups") else [state._fsdp_param_group]
    layer.unshard()
    assert type(layer.weight) is nn.Parameter
    group.wait_for_unshard()
    group._to_sharded()
    assert layer.weight is sharded


@asserts("_join_config")
def test_data_parallel_model_shows_that_it_is_under_join(two_ranks):
    model = nn.parallel.DistributedDataParallel(nn.Linear(1, 1), init_sync=False)
    assert not model._join_config.enable
    model.join()
    assert model._join_config.enable


@asserts("__index_level_")
def test_index_of_a_data_frame_is_stored_as_a_column():
    table = pa.Table.from_pandas(pd.DataFrame({"age": [1]}), preserve_index=True)
    assert table.column_names == ["age", "__index_level_0__"]


@asserts("_last_global_step_saved")
@pytest.mark.filterwarnings("ignore")
def test_lightning_remembers_the_step_of_its_last_checkpoint(tmp_path):
    class Module(lightning.LightningModule):
        def training_step(self, batch):
            return self.weight.sum()

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters())

    module, keeper = Module(), lightning.pytorch.callbacks.ModelCheckpoint(tmp_path)
    module.weight = nn.Parameter(torch.zeros(1))
    assert keeper._last_global_step_saved == 0
    lightning.Trainer(**QUIET_TRAINER, max_epochs=1, callbacks=[keeper]).fit(module, DataLoader(range(2)))
    assert keeper._last_global_step_saved == 2


@asserts("_pack_padded_sequence", "_pad_packed_sequence")
def test_packing_calls_these_functions_with_the_arguments_that_a_trace_expects():
    calls = {}

    class Noting(torch.overrides.TorchFunctionMode):
        def __torch_function__(self, func, types, args=(), kwargs=None):
            calls[func] = args
            return func(*args, **(kwargs or {}))

    with Noting():
        packed = nn.utils.rnn.pack_padded_sequence(torch.ones(2, 3, 1), torch.tensor([3, 2]), batch_first=True)
        nn.utils.rnn.pad_packed_sequence(packed, padding_value=0.5)
    assert calls[torch._pack_padded_sequence][2:] == (True,)
    assert calls[torch._pad_packed_sequence][2:] == (False, 0.5, len(packed.batch_sizes))


@asserts("_peft_config")
def test_model_with_a_learned_prompt_keeps_its_configuration():
    sizes = {"vocab_size": 4, "n_embd": 2, "n_layer": 1, "n_head": 1, "n_positions": 4}
    config = peft.PromptTuningConfig(task_type="CAUSAL_LM", num_virtual_tokens=1)
    model = peft.get_peft_model(transformers.GPT2LMHeadModel(transformers.GPT2Config(**sizes)), config)
    assert vars(model)["_peft_config"] == {"default": config}


@asserts("_logger_connector", "_current_fx_name", "_last_val_time")
@pytest.mark.filterwarnings("ignore")
def test_lightning_keeps_the_traces_of_a_validation(tmp_path):
    class Module(lightning.LightningModule):
        def validation_step(self, batch):
            self.log("score", 1.0)
            self.running = self._current_fx_name

    trainer = lightning.Trainer(**QUIET_TRAINER, default_root_dir=tmp_path)
    trainer.validate(module := Module(), [torch.zeros(1)], verbose=False)
    assert module.running == "validation_step"
    assert trainer.callback_metrics == {"score": 1}
    trainer._logger_connector = type(trainer._logger_connector)(trainer)
    assert callable(trainer._logger_connector.log_metrics)
    assert not trainer.callback_metrics
    assert 0 < trainer._last_val_time <= time.monotonic()


@asserts("_orig", "_g", "_v")
@pytest.mark.filterwarnings("ignore::FutureWarning")
def test_hooks_name_their_parameters_after_the_weight_that_they_compute():
    pruned, normalised = prune.identity(nn.Linear(2, 2), "weight"), nn.utils.weight_norm(nn.Linear(2, 2))
    assert pruned.state_dict().keys() == {"bias", "weight_orig", "weight_mask"}
    assert normalised.state_dict().keys() == {"bias", "weight_g", "weight_v"}


@asserts("_dynamo")
def test_optimizers_import_the_module_that_workers_load_beforehand():
    assert "import torch._dynamo" in inspect.getsource(torch._disable_dynamo)


@asserts("_python_dispatch", "_pytree", "_unsafe_view")
def test_dispatch_mode_sees_the_operations_below_vmap():
    gradients, rows = torch.func.vmap(torch.func.grad(lambda row: row @ row)), torch.arange(6.0).view(2, 3)
    assert torch.equal(traced(gradients, torch.ones(2, 3))(rows), 2 * rows)
    assert torch.equal(torch.ops.aten._unsafe_view(rows, (2, 3)), rows)


@asserts("_schema")
def test_schema_of_an_operation_names_the_arguments_that_it_writes():
    schema = torch.ops.aten.add_.Tensor._schema
    assert schema.is_mutable
    assert [argument.name for argument in schema.arguments if argument.is_write] == ["self"]


@asserts("_base")
def test_only_a_view_has_a_base():
    rows = torch.zeros(2, 3)
    assert rows._base is None
    assert rows.unbind()[0]._base is rows


@asserts("_schedulers", "_last_lr")
def test_scheduler_lists_its_parts_and_saves_its_last_rates():
    sgd = torch.optim.SGD(nn.Linear(1, 1).parameters(), 0.5)
    parts = [torch.optim.lr_scheduler.ExponentialLR(sgd, 0.9) for _ in range(2)]
    for whole in (
        torch.optim.lr_scheduler.SequentialLR(sgd, parts, [1]),
        torch.optim.lr_scheduler.ChainedScheduler(parts),
    ):
        assert list(whole._schedulers) == parts
        assert whole.state_dict()["_last_lr"] == [0.5]
        assert len(whole.state_dict()["_schedulers"]) == 2
