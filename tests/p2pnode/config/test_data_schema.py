"""Names keep their joiners, and match with or without them."""

import json
import unicodedata

import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic import ValidationError

from p2pnode.config.data_schema import Column, name_key, tidy, value_key
from p2pnode.sitedata.tables.reading.files import read_cells
from p2pnode.sitedata.tables.reading.values import Values

pytestmark = pytest.mark.long


DOCTOR, HOSPITALS = "👩\u200d⚕", "بیمارستان\u200cها"


@given(st.text(" \t\u200b\u200c\u200d\u202eaé👩"))
def test_tidy_text_is_a_name_and_has_the_keys_of_the_text_without_joiners(text):
    without = "".join(filter(str.isprintable, " ".join(unicodedata.normalize("NFC", text).split()))).strip()
    assert (value_key(text), name_key(text)) == (without, without.replace(" ", ""))
    assert bool(tidy(text)) == bool(without)
    assert not without or Column(name=tidy(text)[:200])


@pytest.mark.parametrize("name", ["\u200d", "a \u200c", "a\u202eb", "a\x1b"])
def test_name_with_another_invisible_character_or_a_lone_joiner_is_refused(name):
    with pytest.raises(ValidationError, match="cannot be shown"):
        Column(name=name)


def test_new_schema_keeps_joiners_and_an_earlier_one_reads_the_same_values(tmp_path, call):
    rows = "".join(f"{row % 7 + row / 10},{(DOCTOR, HOSPITALS)[row % 2]}\n" for row in range(60))
    (table := tmp_path / "a.csv").write_text(f"size,{HOSPITALS}\n{rows}", encoding="utf-8")
    target = json.loads(call("schema", table, "--target", HOSPITALS, "--json")[1])["target"]
    assert target == {"name": HOSPITALS, "categories": [HOSPITALS, DOCTOR]}
    earlier = Column(name="بیمارستانها", categories=("بیمارستانها", "👩⚕"))
    values = Values(read_cells(table, [earlier.name]))
    assert values.of(earlier).tolist() == values.of(Column(**target)).tolist() == [1, 0] * 30
