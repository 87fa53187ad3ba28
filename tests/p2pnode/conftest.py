"""A fixture that checks that a rejected command starts nothing."""

import asyncio
import socket
import subprocess

import pytest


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
