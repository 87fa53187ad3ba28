"""Lets the processes of one run of the tests share the machine code of their kernels.

Every node compiles the same few kernels, which takes longer than the rounds of a small network. Each process still
writes its own assembly, and gets only the code that LLVM made of that very assembly, for the same CPU.
"""

import hashlib
import os
from contextlib import suppress
from pathlib import Path

from llvmlite import binding


def share_kernels(folder: Path) -> None:
    """From now on, this process and its forks keep their machine code in this folder, and look for it there."""
    create = binding.create_mcjit_compiler

    def create_sharing(module, machine):
        target = binding.get_host_cpu_name() + binding.get_host_cpu_features().flatten()
        file = folder / hashlib.sha256(target.encode() + module.as_bitcode()).hexdigest()

        def save(_, code):
            with suppress(OSError):  # some tests let a process write nothing
                (new := file.with_suffix(f".{os.getpid()}-{id(module)}")).write_bytes(code)
                new.replace(file)

        def load(_):
            with suppress(OSError):
                return file.read_bytes()
            return None

        engine = create(module, machine)
        engine.set_object_cache(save, load)
        return engine

    binding.create_mcjit_compiler = create_sharing
