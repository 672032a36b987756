"""Tables on a terminal."""

from __future__ import annotations

import pytest

from multiraft.cli import output


@pytest.mark.parametrize(
    ("width", "lines"),
    [
        (80, ["  group  hosts  waits", "  7      1,2    there is no other host for it", "  8      1,3"]),
        (
            30,
            [
                "  group  hosts",
                "  7      1,2",
                "      waits: there is no other",
                "      host for it",
                "  8      1,3",
            ],
        ),
    ],
)
def test_a_reason_that_does_not_fit_stands_below_its_row(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], width: int, lines: list[str]
) -> None:
    monkeypatch.setattr(output, "_width", lambda: width)
    rows = [(7, "1,2", "there is no other host for it"), (8, "1,3", None)]
    output.print_table("", ("group", "hosts", "waits"), rows, reasons=True)
    assert capsys.readouterr().out.splitlines() == lines
