"""Limits a new process to the instructions of an older processor, on which its libraries round differently."""

import platform

_NUMPY_AVX = "AVX F16C FMA3 AVX2 X86_V3"
NUMPY_AVX512 = "AVX512F AVX512CD AVX512_KNL AVX512_KNM AVX512_SKX AVX512_CLX AVX512_CNL AVX512_ICL AVX512_SPR X86_V4"
"""Releases of NumPy name these features differently, and each ignores the names that it does not know."""

WITHOUT_AVX = {
    "ATEN_CPU_CAPABILITY": "default",
    "MKL_ENABLE_INSTRUCTIONS": "SSE4_2",
    "MKL_CBWR": "COMPATIBLE",
    "ONEDNN_MAX_CPU_ISA": "SSE41",
    "OPENBLAS_CORETYPE": "Nehalem",
    "NPY_DISABLE_CPU_FEATURES": f"{_NUMPY_AVX} {NUMPY_AVX512}",
    "GLIBC_TUNABLES": "glibc.cpu.hwcaps=-AVX,-AVX2,-FMA,-FMA4,-AVX512F",
}
"""With these environment variables, torch, NumPy and the C library compute as on an x86-64 processor without AVX.

On AMD's processors, MKL obeys only `MKL_CBWR`, and only for its products. Its sines and exponentials keep their bits.
"""


def of_plainest_processor() -> dict[str, str]:
    """Returns the environment variables with which a process computes on one thread, and without newer instructions."""
    limits = WITHOUT_AVX if platform.machine() == "x86_64" else {"ATEN_CPU_CAPABILITY": "default"}
    return limits | {"OMP_NUM_THREADS": "1"}
