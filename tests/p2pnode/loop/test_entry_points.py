"""A remedy of the loop advises only what the script's entry point can do."""

import ast
import re
from dataclasses import astuple
from pathlib import Path

import pytest

import p2pnode.loop
from p2pnode.loop.entry_points import LIGHTNING, TRANSFORMERS

OF_ATTACH = re.compile(r"\battach\b|\bblock\b|(?<![.\w])network\.\w")
"""Words that only the user of `attach` can follow."""

NOT_FOR_CALLBACKS = (
    "attach: the node runs only inside a with block",  # a callback always enters it
    "attach: its result serves one with block",
    "Remedy: attach a torch.nn.Module",  # a trainer takes nothing else
    "it ended without joining",  # no entry point is known then
    "or before the trainer's train or fit",  # `balance` knows none either, and names all
)


def remedies(path):
    """The texts of a module that have a remedy, with `{}` for each value."""
    nodes = list(ast.walk(ast.parse(path.read_text(encoding="utf-8"))))
    pieces = {piece for node in nodes if isinstance(node, ast.JoinedStr) for piece in node.values}
    for node in nodes:
        if isinstance(node, ast.JoinedStr | ast.Constant) and node not in pieces:
            parts = getattr(node, "values", [node])
            text = "".join(str(part.value) if isinstance(part, ast.Constant) else "{}" for part in parts)
            if "Remedy: " in text:
                yield text


def test_remedy_takes_the_words_of_attach_from_the_entry_point():
    texts = [text for path in Path(p2pnode.loop.__file__).parent.rglob("*.py") for text in remedies(path)]
    assert len(texts) > 40
    general = [text for text in texts if not any(words in text for words in NOT_FOR_CALLBACKS)]
    assert [text for text in general if OF_ATTACH.search(text.partition("Remedy: ")[2].replace("}.", ""))] == []


@pytest.mark.parametrize("entry", [TRANSFORMERS, LIGHTNING])
def test_callback_has_no_word_of_attach(entry):
    assert [words for words in astuple(entry) if OF_ATTACH.search(words)] == []
