"""Every reader accepts bytes from outside or rejects them with its documented error.

`scripts/fuzz` fuzzes the same targets guided by coverage. Its findings in `corpus/TARGET/` run here again.
"""

import subprocess
import sys
import tracemalloc
from functools import cache
from pathlib import Path

import msgpack
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pnode.network.codec import EVIDENCE_MAGIC, MESSAGE_BYTES_MAX, encode, encode_evidence
from tests.fuzz.targets import TARGETS
from tests.p2pnode.network.test_codec import EVIDENCE, ONE_OF_EACH

pytestmark = pytest.mark.long


CORPUS = Path(__file__).parent / "corpus"

fuzz = settings(max_examples=100)


@cache
def samples(name):
    return tuple(TARGETS[name].samples())


CHANGES = st.sampled_from(["flip", "cut", "insert", "overwrite", "delete", "repeat", "splice"])


@cache
def lengths(most):
    """Cached, as Hypothesis takes longer to check a new strategy than to draw from it."""
    return st.integers(0, 9) | st.integers(0, most)


@st.composite
def mutants(draw, originals, words):
    """A sample after a few changes."""
    data = draw(originals)
    for _ in range(draw(st.integers(1, 4))):
        begin = draw(st.integers(0, len(data)))
        end = min(len(data), begin + draw(lengths(len(data))))
        match draw(CHANGES):
            case "flip":
                flipped = bytes(byte ^ 1 << draw(st.integers(0, 7)) for byte in data[begin : begin + 1])
                data = data[:begin] + flipped + data[begin + 1 :]
            case "cut":
                data = data[:begin]
            case "insert":
                data = data[:begin] + draw(words) + data[begin:]
            case "overwrite":
                word = draw(words)
                data = data[:begin] + word + data[begin + len(word) :]
            case "delete":
                data = data[:begin] + data[end:]
            case "repeat":
                data = data[:end] + data[begin:end] * draw(st.integers(1, 9)) + data[end:]
            case "splice":
                other = draw(originals)
                data = data[:begin] + other[draw(st.integers(0, len(other))) :]
    return data


@pytest.mark.parametrize("name", TARGETS)
def test_samples_are_accepted_and_their_beginnings_accepted_or_rejected(name):
    assert all(map(TARGETS[name].accepts, samples(name)))
    shortest = min(samples(name), key=len)
    for end in range(len(shortest)):
        TARGETS[name].accepts(shortest[:end])


@pytest.mark.hypothesis
@pytest.mark.parametrize("name", TARGETS)
def test_mutated_samples_are_accepted_or_rejected(name):
    @fuzz
    @given(mutants(st.sampled_from(samples(name)), st.sampled_from(TARGETS[name].words) | st.binary(max_size=9)))
    def read(data):
        TARGETS[name].accepts(data)

    read()


@pytest.mark.parametrize("file", sorted(CORPUS.glob("*/*")), ids=lambda file: f"{file.parent.name}/{file.name}")
def test_earlier_findings_are_accepted_or_rejected(file):
    TARGETS[file.parent.name].accepts(file.read_bytes())


def encoded(value, choose):
    """A msgpack encoding of the value. `choose` picks one of the equivalent heads of each field, the shortest first."""
    if isinstance(value, int):
        heads = [(0xCC, 1), (0xCD, 2), (0xCE, 4), (0xCF, 8)]
        longer = [bytes([head]) + value.to_bytes(size, "big") for head, size in heads if value < 1 << 8 * size]
        return choose([msgpack.packb(value), *longer])
    if isinstance(value, bytes):
        heads, body = [(0xC4, 1), (0xC5, 2), (0xC6, 4)], value
    else:
        heads, body = [(0xDC, 2), (0xDD, 4)], b"".join(encoded(each, choose) for each in value)
    shortest = [bytes([0x90 + len(value)])] if isinstance(value, tuple) and len(value) < 16 else []
    return choose([*shortest, *(bytes([head]) + len(value).to_bytes(size, "big") for head, size in heads)]) + body


CANONICAL = [("message", encode(message)) for message in ONE_OF_EACH]
CANONICAL.append(("evidence", encode_evidence(EVIDENCE).removeprefix(EVIDENCE_MAGIC)))


@fuzz
@given(st.sampled_from(CANONICAL), st.randoms(use_true_random=False), st.sampled_from([0.02, 0.2, 1.0]))
def test_second_encoding_of_any_field_is_rejected(canonical, random, share):
    name, data = canonical
    other = encoded(
        msgpack.unpackb(data, use_list=False),
        lambda heads: random.choice(heads) if random.random() < share else heads[0],
    )
    assert TARGETS[name].accepts(other) == (other == data)


@pytest.mark.parametrize(
    "opening", [b"\x91", b"\x92\x01", b"\xdd\xff\xff\xff\xff", b"\xdc\x04\0", b"\xc6\xff\xff\xff\xff"]
)
def test_rejected_message_takes_no_more_memory_than_the_largest_one(opening):
    data = (opening * MESSAGE_BYTES_MAX)[:MESSAGE_BYTES_MAX]
    tracemalloc.start()
    assert not TARGETS["message"].accepts(data)
    assert tracemalloc.get_traced_memory()[1] < 100 * MESSAGE_BYTES_MAX
    tracemalloc.stop()


def test_missing_fuzzer_is_reported_with_a_remedy():
    command = [sys.executable, "-m", "tests.fuzz.guided", "message"]
    ended = subprocess.run(command, cwd=CORPUS.parents[2], capture_output=True, text=True, check=False)
    assert (ended.returncode, ended.stdout) == (2, "")
    assert "Remedy: run scripts/fuzz" in ended.stderr
