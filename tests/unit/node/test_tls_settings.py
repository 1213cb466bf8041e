"""Certificate files as people save them, and the settings that name them."""

import textwrap

import pytest
from cryptography.hazmat.primitives import serialization

from sprawl.errors import SettingsError
from sprawl.node.network.tls import exposure_warning, load_certificate
from sprawl.settings import Settings, load, parse_flags
from sprawl.system.clock import SystemClock
from sprawl.util.pem import PemError
from tests.support.security.tls import Authority

PAIR = "-tlsCert=a.crt -tlsKey=a.key"


@pytest.fixture(autouse=True)
def ca(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    authority = Authority(tmp_path)
    authority.issue("a")
    return authority


def certificate(flags):
    return load_certificate(load(parse_flags(flags.split()), {}).settings, SystemClock())


@pytest.mark.parametrize(
    ("flags", "error"),
    [
        ("-tlsCert=a.crt", "-tlsCert also requires -tlsKey"),
        ("-tls-client-ca=ca.crt", "also requires -tlsCert"),
        ("-tlsCert=no.crt -tlsKey=a.key", "no.crt: No such file"),
        ("-tlsCert=. -tlsKey=a.key", "Is a directory"),
        ("-tlsCert=a.key -tlsKey=a.crt", "a.key contains no certificate"),
        ("-tlsCert=a.crt -tlsKey=a.crt", "a.crt contains no private key"),
        ("-tlsCert=ca.crt -tlsKey=a.key", "a.key does not match"),
        ("-tlsCert=partial.crt -tlsKey=a.key", "partial.crt contains a truncated"),
        ("-tlsCert=corrupt.crt -tlsKey=a.key", "cannot load certificate corrupt.crt"),
        ("-tlsCert=ca.crt -tlsKey=locked.key", "passphrase"),
        (f"{PAIR} -tlsClientCA=corrupt.crt", "corrupt.crt contains an invalid certificate"),
        (f"{PAIR} -tlsClientCA=ca.crt -corsOrigins=*", "list the origins"),
        *(
            (f"-corsOrigins={origin}", "list of origins")
            for origin in ("a.test", "null", "https://*.a.test", "https://a.test/app")
        ),
    ],
)
def test_bad_setting_names_the_cause(ca, tmp_path, flags, error):
    text = (tmp_path / "a.crt").read_text()
    (tmp_path / "partial.crt").write_text(text + text[:200])
    (tmp_path / "corrupt.crt").write_text(text.replace("MII", "AAA", 1))
    encryption = serialization.BestAvailableEncryption(b"x")
    locked = ca.pair.key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, encryption
    )
    (tmp_path / "locked.key").write_bytes(locked)
    with pytest.raises(SettingsError, match=error):
        certificate(flags)


@pytest.mark.parametrize(
    "save",
    [
        lambda text: text.encode("utf-8-sig"),
        lambda text: text.replace("\n", "\r\n").strip().encode(),
        lambda text: f"# Zürich\n{text}".encode("latin-1"),
    ],
)
def test_files_load_as_editors_save_them(tmp_path, save):
    for path in tmp_path.iterdir():
        path.write_bytes(save(path.read_text()))
    assert len(certificate(f"{PAIR} -tlsClientCA=ca.crt").context.get_ca_certs()) == 1


@pytest.mark.parametrize(
    "save",
    [
        lambda text: text.encode("utf-16"),
        lambda text: text.replace("\n", " ").encode(),
        lambda text: textwrap.indent(text, "  ").encode(),
    ],
)
@pytest.mark.parametrize("name", ["a.crt", "a.key"])
def test_a_file_that_openssl_cannot_read_is_rejected_with_the_remedy(tmp_path, name, save):
    (tmp_path / name).write_bytes(save((tmp_path / name).read_text()))
    with pytest.raises(SettingsError, match=f"{name}.*PEM text in UTF-8"):
        certificate(PAIR)


@pytest.mark.parametrize(("age_days", "error"), [(40, "expired at"), (-2, "not valid until")])
def test_reload_does_not_replace_a_valid_certificate_with_an_invalid_one(ca, age_days, error):
    loaded = certificate(PAIR)
    context = loaded.context
    assert not loaded.reload()
    for path in ca.issue("b", age_days=age_days):
        path.replace(path.with_stem("a"))
    with pytest.raises(PemError, match=error):
        loaded.reload()
    assert loaded.context is context


def test_exposure_warning_names_what_is_missing():
    assert "no client authentication" in exposure_warning(Settings(tls_cert="c"), "h:1")
    assert "no TLS" in exposure_warning(Settings(auth_file="f"), "h:1")
    assert not exposure_warning(Settings(tls_cert="c", auth_file="f"), "h:1")
    assert not exposure_warning(Settings(tls_cert="c", tls_client_ca="c"), "h:1")
