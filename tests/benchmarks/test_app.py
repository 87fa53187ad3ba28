from dataclasses import dataclass

from benchmarks import app
from benchmarks.app import report, tracked


@dataclass(frozen=True)
class Row:
    name: str
    bytes_sent: float
    share: float
    banned: bool
    phases: dict[str, float]
    missing: float | None = None


def test_tables_show_readable_numbers_and_no_empty_columns(capsys):
    report([Row("[seven]", 1.6e7, 0.12345, True, {"hash": 0.5})], False, "A title")
    out = capsys.readouterr().out
    for text in ("A title", "[seven]", "bytes sent", "16,000,000", "0.123", "yes", "hash 0.5"):
        assert text in out
    assert "missing" not in out


def test_several_tables_split_the_columns(capsys):
    report([Row("seven", 1.0, 2.0, True, {})] * 2, False, "A title", "name share", "name banned")
    out = capsys.readouterr().out
    assert out.count("A title") == 2
    assert "bytes" not in out


def test_progress_is_shown_outside_a_terminal(capsys, monkeypatch):
    monkeypatch.setattr(app, "_LINE_EVERY_S", 0.0)
    assert list(tracked("ab")) == ["a", "b"]
    assert capsys.readouterr().err.rstrip().splitlines() == ["0 of 2 done, now a", "1 of 2 done, now b"]
