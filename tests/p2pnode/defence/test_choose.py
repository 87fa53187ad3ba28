"""One module of the defence reads the names of rules."""

import re

from p2pnode.config.consensus import JUDGED_RULE, RULES
from p2pnode.defence.choose import new_accounts
from p2pnode.node.rounds.first_model import plain_rule
from tests.test_architecture import ROOT


def files_with(pattern, folder):
    files = (ROOT / folder).rglob("*.py")
    return {file.name for file in files if re.search(pattern, file.read_text(encoding="utf-8"))}


def test_stages_know_no_name_of_a_rule():
    assert files_with(r'rule\.name|-mean"', "p2pnode/defence") == {"choose.py"}


def test_settings_and_defence_agree_on_the_rule_with_a_memory():
    assert {name for name in RULES if new_accounts(plain_rule(name), ())} == {JUDGED_RULE}
