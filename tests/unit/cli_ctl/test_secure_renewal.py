"""``sprawlctl secure renew`` precedes a copy of the whole folder to the hosts."""

from click.testing import CliRunner

from sprawl.cli.ctl.security.secure import secure


def test_renewal_fails_for_settings_that_would_stop_a_node(tmp_path):
    folder = tmp_path / "prod"
    assert CliRunner().invoke(secure, ["init", str(folder)]).exit_code == 0
    certificate = (folder / "node1/tls.crt").read_text()
    with (folder / "node1/sprawl.toml").open("a") as settings:
        settings.write("strictAccess = true\n")
    result = CliRunner().invoke(secure, ["renew", str(folder)])
    assert "node1/sprawl.toml: strictAccess" in str(result.exception)
    assert (folder / "node1/tls.crt").read_text() == certificate
