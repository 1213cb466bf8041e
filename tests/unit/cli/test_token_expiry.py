"""The option ``--expires`` of the token commands."""

from sprawl.cli.ctl.app import main


def test_a_year_is_not_read_as_seconds(capsys):
    assert main(["token", "create", "intern", "--monitor", "--expires", "2030"]) == 2
    assert "write 2030-01-01" in " ".join(capsys.readouterr().err.split())
