"""A process of a test that asks for `warm` has its imports already, and otherwise behaves as a new one."""

import json
import os
import signal
import subprocess
import sys

import pytest

pytestmark = [pytest.mark.long, pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")]

TELLS = """
import json, os, sys
os.write(int(sys.argv[1]), b"inherited")
print(json.dumps([sys.argv[1:], sys.path, os.getcwd(), os.environ["WORD"], input(), __name__]))
print("torch" in sys.modules, file=sys.stderr, end="")
sys.exit(7)
"""


def run(*words, **options):
    return subprocess.run([sys.executable, *words], capture_output=True, text=True, check=False, **options)


@pytest.mark.parametrize("words", [("-c", TELLS), ("-m", "tells"), ("tells.py",)], ids=["code", "module", "script"])
def test_warm_process_finds_what_a_new_one_finds(request, tmp_path, monkeypatch, words):
    (tmp_path / "tells.py").write_text(TELLS)
    monkeypatch.setenv("WORD", "given")
    with (tmp_path / "file").open("w") as file:
        line, options = (*words, str(file.fileno())), {"cwd": tmp_path, "input": "typed", "pass_fds": [file.fileno()]}
        cold = run(*line, **options)
        request.getfixturevalue("warm")
        warm = run(*line, **options)
    assert [(done.returncode, done.stderr) for done in (cold, warm)] == [(7, "False"), (7, "True")]
    assert json.loads(warm.stdout) == json.loads(cold.stdout)
    assert (tmp_path / "file").read_text() == "inherited" * 2


@pytest.mark.parametrize(("code", "said"), [("1 / 0", "ZeroDivisionError"), ("exit('no data')", "no data")])
def test_failure_is_shown_and_sets_the_exit_code(warm, code, said):
    done = run("-c", code)
    assert (done.returncode, said in done.stderr) == (1, True)


def test_other_number_of_threads_gets_a_new_process(warm):
    done = run("-c", "import sys; print('torch' in sys.modules)", env=os.environ | {"OMP_NUM_THREADS": "77"})
    assert done.stdout == "False\n"


COMPILES = """
import sys
import llvmlite.binding as llvm
from p2pnode.aggregation.kernels.llvm import Kernel

saved, set_cache = [], llvm.ExecutionEngine.set_object_cache
llvm.ExecutionEngine.set_object_cache = lambda engine, save, load: set_cache(
    engine, lambda *given: saved.append(save(*given)), load
)
if sys.argv[2] == "generic":
    llvm.get_host_cpu_name, llvm.get_host_cpu_features = lambda: "generic", llvm.FeatureMap
print(Kernel(f"define i8 @kernel() {{ ret i8 {sys.argv[1]} }}").bind([], [])(0, 0), len(saved))
"""


def test_forks_compile_each_kernel_once_for_each_cpu(warm):
    kernels = [("1", "host"), ("1", "host"), ("0", "host"), ("1", "generic")]
    said = [run("-c", COMPILES, *kernel).stdout for kernel in kernels]
    assert said == ["True 1\n", "True 0\n", "False 1\n", "True 1\n"]


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_signal_ends_the_fork_and_shows_in_the_exit_code(warm, number):
    code = "import time; print(flush=True); time.sleep(600)"
    with subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE) as process:
        process.stdout.readline()
        process.send_signal(number)
        process.communicate(timeout=60)  # until the fork has closed its end
    assert process.returncode == -number
