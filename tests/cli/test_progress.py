"""Progress on a stream that is no terminal."""

from fencepost.cli import terminal


def test_a_total_that_was_estimated_too_low_is_left_out(capsys, monkeypatch):
    monkeypatch.setattr(terminal, "_PROGRESS_INTERVAL_SECONDS", 0)
    with terminal.show_progress("Checking", 31) as show:
        show(20)
        show(39)
    assert capsys.readouterr().err.splitlines() == ["Checking: 20 of 31", "Checking: 39"]
