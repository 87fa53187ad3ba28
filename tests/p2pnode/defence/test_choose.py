"""One module compares revisions, and one module of the defence reads them and the names of rules."""

import re

from p2pnode.config.consensus import JUDGED_RULE, REVISION, RULES
from p2pnode.defence.choose import Stages, new_accounts, stages_of
from p2pnode.node.rounds.first_model import plain_rule
from tests.test_architecture import ROOT


def files_with(pattern, folder):
    files = (file for file in (ROOT / folder).rglob("*.py") if file.parent.name != "former")
    return {file.name for file in files if re.search(pattern, file.read_text(encoding="utf-8"))}


def test_only_one_module_compares_revisions():
    assert files_with(r"revision( or 1\))? (<|>|[<>=!]=) (\d|\w*REVISION)", "p2pnode") == {"round_settings.py"}


def test_defaults_know_no_name_no_revision_and_no_former_variant():
    assert files_with(r'rule\.name|-mean"|features_of|defence\.former', "p2pnode/defence") == {"choose.py"}
    assert stages_of(REVISION) == Stages()


def test_settings_and_defence_agree_on_the_rule_with_a_memory():
    assert {name for name in RULES if new_accounts(plain_rule(name), 10, ())} == {JUDGED_RULE}
