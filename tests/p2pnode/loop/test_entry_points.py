"""A remedy of the loop advises only what the script's entry point can do."""

import ast
import re
from dataclasses import astuple
from pathlib import Path

import pytest

import p2pnode
from p2pnode.loop.entry_points import LIGHTNING, TRANSFORMERS
from p2pnode.node.rounds.scores import verdicts
from p2pnode.node.rounds.scores.claims import Score
from p2pnode.node.rounds.scores.record import Record

OF_ATTACH = re.compile(r"\battach\b|\bblock\b|(?<![.\w])network\.\w")
"""Words that only the user of `attach` can follow."""

NOT_FOR_CALLBACKS = (
    "Remedy: write `with p2pnode.attach(",  # a callback always enters the block, and only once
    "Remedy: call p2pnode.attach again",
    "Remedy: attach a torch.nn.Module",  # a trainer takes nothing else
    "or give its trainer a P2PNodeCallback",  # no entry point is known then
    "or before the trainer's train or fit",  # `balance` knows none either, and names all
)


def remedies(path):
    """The texts of a module that have a remedy, with `{}` for each value."""
    nodes = list(ast.walk(ast.parse(path.read_text(encoding="utf-8"))))
    pieces = {piece for node in nodes if isinstance(node, ast.JoinedStr) for piece in node.values}
    fields = {node.value for node in nodes if isinstance(node, ast.keyword) and node.arg == "remedy"}
    fields |= {node.value for node in nodes if isinstance(node, ast.Assign) and ast.unparse(node.targets) == "remedy"}
    for node in nodes:
        if isinstance(node, ast.JoinedStr | ast.Constant) and node not in pieces:
            parts = getattr(node, "values", [node])
            text = "".join(str(part.value) if isinstance(part, ast.Constant) else "{}" for part in parts)
            if node in fields:
                yield f"Remedy: {text}"
            elif "Remedy: " in text:
                yield text


@pytest.mark.long
def test_remedy_takes_the_words_of_attach_from_the_entry_point():
    folders = [Path(p2pnode.__file__).parent / name for name in ("loop", "node", "cli/draft")]
    texts = [text for folder in folders for path in folder.rglob("*.py") for text in remedies(path)]
    assert len(texts) > 40
    general = [text for text in texts if not any(words in text for words in NOT_FOR_CALLBACKS)]
    assert [text for text in general if OF_ATTACH.search(text.partition("Remedy: ")[2].replace("}.", ""))] == []


@pytest.mark.parametrize("entry", [TRANSFORMERS, LIGHTNING])
def test_callback_has_no_word_of_attach(entry):
    assert [words for words in astuple(entry) if OF_ATTACH.search(words)] == []


@pytest.mark.parametrize("entry", [TRANSFORMERS, LIGHTNING, None])
def test_verdicts_have_no_word_of_attach_for_other_users(entry):
    found = [
        verdicts.not_checked(entry),
        *verdicts.of_the_choice(Record(), 1, 3, unopposed=True, mixed=False, entry=entry),
        *verdicts.of_own_scores(Record(local=Score(0.1)), Score(2.0), keep_best=False, entry=entry),
    ]
    assert len(found) == 3
    assert [verdict.text for verdict in found if OF_ATTACH.search(verdict.text)] == []
