"""Fixtures that check that a rejected command starts nothing, and that steer and watch the passes of a round."""

import asyncio
import os
import socket
import subprocess
import threading

import pytest

from p2pnode.arrays import scratch


@pytest.fixture
def no_sockets(monkeypatch):
    """Fails the test if it opens a network socket or starts a process."""

    class LocalSocket(socket.socket):
        def __init__(self, family=socket.AF_INET, *args, **kwargs):
            assert family == socket.AF_UNIX, "the command started"  # the event loop has a local one
            super().__init__(family, *args, **kwargs)

    class NoProcess(subprocess.Popen):  # a class, as modules that are imported now may name it in annotations
        def __init__(self, *args, **kwargs):
            raise AssertionError("the command started")

    monkeypatch.setattr(socket, "socket", LocalSocket)
    monkeypatch.setattr(subprocess, "Popen", NoProcess)
    monkeypatch.setattr(asyncio, "create_subprocess_exec", NoProcess)


@pytest.fixture
def grant():
    """Sets the threads of the passes for this test."""
    from p2pnode.aggregation.kernels import threads  # it loads torch

    yield threads.grant
    threads.grant(0)


@pytest.fixture
def released(monkeypatch):
    """How often each array in a file was reported whole since the last call. No piece may be large."""
    if not hasattr(os, "posix_fallocate"):
        pytest.skip("arrays have no files")
    lock, touched = threading.Lock(), scratch.touched

    def counting(piece):
        assert piece.nbytes <= scratch.PIECE_BYTES
        with lock:
            touched(piece)

    def times(*arrays):
        mappings = [scratch._mappings[array.ctypes.data] for array in arrays]
        counts = [round(mapping.touched / len(mapping), 3) for mapping in mappings]
        for mapping in mappings:
            mapping.touched = 0
        return counts

    monkeypatch.setattr(scratch, "touched", counting)
    monkeypatch.setattr(scratch, "RESIDENT_SHARE", 100)
    return times
