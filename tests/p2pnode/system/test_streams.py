"""Each test runs a program without torch, whose readers stall or end."""

import os
import subprocess
import sys

import pytest

pytestmark = pytest.mark.long


WRITES = """
import logging, os, sys, warnings
from p2pnode.system import streams
streams.DRAIN_S, streams._PIECE_BYTES = 0.01, 500
logging.basicConfig()
streams.decouple(keeps_results={keeps})
for number in range(600):
    print(number, "." * 10_000)
    logging.warning("." * 10_000)
warnings.warn("." * 100_000)
"""


def start(code, **streams):
    return subprocess.Popen([sys.executable, "-c", code], env=os.environ | {"PYTHONUNBUFFERED": ""}, **streams)


@pytest.mark.parametrize("reader_ends", [False, True])
def test_program_ends_well_although_nothing_reads_its_output(reader_ends):
    reader, writer = os.pipe()
    with os.fdopen(reader) as reading, os.fdopen(writer, "w") as writing:
        if reader_ends:
            reading.close()
        program = start(WRITES.format(keeps=False) + "assert streams.dropped_lines()", stdout=writing, stderr=writing)
        try:
            assert program.wait(60) == 0
        finally:
            program.kill()


def test_results_arrive_whole_and_in_order_while_nothing_reads_standard_error():
    with start(WRITES.format(keeps=True), stdout=subprocess.PIPE, stderr=subprocess.PIPE) as program:
        assert [int(line.split()[0]) for line in program.stdout] == [*range(600)]
        assert program.wait(60) == 0


@pytest.mark.parametrize("keeps", [False, True])
def test_streams_with_one_reader_keep_their_order_although_the_writer_does_not_wait(keeps):
    code = f"""
import asyncio, sys
from p2pnode.system import streams
streams.DRAIN_S = 60
streams.decouple(keeps_results={keeps})
async def write():
    for number in range(200):
        print(number, file=(sys.stdout, sys.stderr)[number % 2], flush=True)
asyncio.run(write())
"""
    with start(code, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as program:
        assert [*map(int, program.communicate(timeout=60)[0].split())] == [*range(200)]


def test_last_print_of_a_script_does_not_fail_if_the_reader_has_ended_during_its_run():
    code = "from p2pnode.system import streams\nwith streams.decoupled(keeps_results=True): input()\nprint('done')"
    with start(code, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as program:
        program.stdout.close()
        program.stdin.write(b"\n")
    assert program.returncode == 0


def test_forked_process_and_a_late_exit_handler_write_too():
    code = """
import atexit, os, sys, warnings
atexit.register(print, "last")
from p2pnode.system import streams
streams._IN_ORDER_S = None
warnings.filterwarnings("ignore", "This process .* is multi-threaded")  # Python says so at each fork.
with streams.decoupled(keeps_results=True):
    if not os.fork():
        print("child", flush=True)
        print("child", file=sys.stderr)
        os._exit(0)
    os.wait()
print("parent", end=" ")
"""
    with start(code, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as program:
        assert program.communicate(timeout=60) == ("child\nparent last\n", "child\n")


def test_result_after_the_block_reaches_a_slow_reader_without_an_exit_handler():
    code = """
import os
from p2pnode.system import streams
with streams.decoupled(keeps_results=False):
    streams._IN_ORDER_S = 0
print("." * 1_000_000, flush=True)
os._exit(0)
"""
    with start(code, stdout=subprocess.PIPE) as program:
        assert len(program.communicate(timeout=60)[0]) == 1_000_001
