"""The auth file format, and the ``token`` commands that edit it."""

import hashlib
import hmac
import json
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from sprawl.cli.ctl.app import main
from sprawl.errors import SettingsError
from sprawl.security.auth_file import create_token, read_rules, revoke_token
from sprawl.security.principal import Principal, Quotas
from sprawl.security.rules import Rule, hash_token, parse_rules, rules_digest

HASH = "ab" * 32
LINE = f"token shop read=a.>,b publish-rate=1024 expires=2030-01-31 sha256={HASH}"
RULE = Rule(
    "token",
    Principal("shop", read=("a.>", "b"), quotas=Quotas(0, 1024), expires_at_s=1896048000),
    HASH,
)


@pytest.fixture
def file(tmp_path):
    return tmp_path / "auth.conf"


@pytest.fixture
def token(file, capsys):
    return lambda words: (
        main(["token", *words.split(), "--file", str(file)]),
        *capsys.readouterr(),
    )


@pytest.mark.parametrize(
    "data",
    [
        RULE.line().encode(),
        f"# it's ours\r\n\r\n  {LINE} # don't\r\n".encode("utf-8-sig"),
        f"# first file\n\ufeff{LINE}\r".encode(),
        f"# café\n{LINE}".encode("cp1252"),
        LINE.replace(" ", "\t\xa0").encode(),
        LINE.replace("=", " = ").replace(",", ", ").encode(),
        f'TOKEN "shop" Read=b read="a.>" admin=no publish_rate=1KiB/s expires="2030-01-31 01:00+01:00" sha256={HASH.upper()}'.encode(),
    ],
)
def test_equivalent_spellings_give_the_same_rule(file, data):
    file.write_bytes(data)
    assert read_rules(file) == [RULE]


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "cp1252"])
def test_rules_in_another_encoding_are_rejected(file, encoding):
    file.write_text("# users\ncertificate Zoë monitor\n", encoding)
    with pytest.raises(SettingsError, match="save the file as UTF-8"):
        read_rules(file)


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        ("user x", "expected token NAME"),
        ("token x admin", "needs sha256"),
        (f"token x sprawl_{HASH}", "unknown option"),
        (f"token x sha256={HASH}", "same sha256"),
        (LINE, "already defined on line 1"),
        ("certificate x raed=a", "unknown option 'raed'"),
        ("certificate x read=a*b", "not a topic or pattern"),
        ("certificate x manage=a*.b", "not a topic or pattern"),
        ("jwt sub=* manage={sub}*", "other subjects' topics"),
        ("certificate x read={sub}", "not a topic or pattern"),
        ("certificate x subscription=", "needs a value"),
        ("certificate x subscription=,", "not a subscription name"),
        ("certificate x expires=01/02/2030", "not a date"),
        ("certificate x connections=-1", "not between"),
        ("certificate x admin=maybe", "true or false"),
        ("certificate 'x", "quotation"),
        (f"token x scram-sha-512=4096:{HASH}:{HASH}:{HASH}", "keys of 128 hex digits"),
        (f"token x scram-sha-256=1:{HASH}:{HASH}:{HASH}", "4096 to 16384 iterations"),
        (f"token jwt:x scram-sha-256=4096:{HASH}:{HASH}:{HASH}", "may not start with"),
        (f"certificate x scram-sha-256=4096:{HASH}:{HASH}:{HASH}", "only to tokens"),
        ("jwt billing admin", "CLAIM=VALUE"),
    ],
)
def test_errors_name_the_line_and_cause_but_no_secret(file, line, cause):
    file.write_text(f"{LINE}\n\n{line}\n")
    with pytest.raises(SettingsError, match=f"line 3: .*{cause}") as raised:
        read_rules(file)
    assert HASH not in raised.value.detail


def test_a_truncated_token_line_is_never_valid():
    for end in range(1, len(RULE.line())):
        with pytest.raises(ValueError, match="line 1"):
            parse_rules(RULE.line()[:end])


def test_the_digest_depends_only_on_the_meaning():
    def digest(text):
        return rules_digest(parse_rules(text).values())

    assert digest(f"{LINE}\njwt a=b read=x,y") == digest(f"jwt a=b read=y,x\n# note\n{LINE}")
    assert len({digest(LINE), digest(f"{LINE} admin"), digest(LINE.replace("abab", "cdcd"))}) == 3


def test_create_prints_only_the_token_and_stores_its_hash(file, token):
    quotas = "--request-rate 5 --publish-rate 1KiB --connections 2"
    status, out, err = token(f"create shop --publish a.>,b --describe c --expires 1d {quotas}")
    (secret,), (rule,) = out.splitlines(), read_rules(file)
    assert (status, err, file.stat().st_mode & 0o777) == (0, "", 0o600)
    assert rule.sha256 == hash_token(secret) and secret not in file.read_text()
    assert (rule.principal.describe, rule.principal.quotas) == (("c",), Quotas(5, 1024, 2))
    assert rule.principal.expires_at_s == pytest.approx(time.time() + 86_400, abs=300)
    listed = token("list -o json")[1]
    assert json.loads(listed)[0]["publish"] == ["a.>", "b"]
    assert rule.sha256 not in listed + token("list")[1]


@pytest.mark.parametrize(
    ("words", "cause"),
    [
        ("create shop --admin", "already exists"),
        ("create cert:x --admin", "may contain only"),
        ("create x --read a..b", "not a topic"),
        ("create x --expires 2001-01-01", "in the future"),
        ("create x --expires soon", "not a duration"),
        ("revoke x", "no token named"),
    ],
)
def test_a_rejected_command_changes_nothing(file, token, words, cause):
    file.write_text(LINE)
    status, out, err = token(words)
    assert status and not out and cause in err
    assert file.read_text() == LINE


def test_a_password_is_stored_only_as_salted_verifiers(file, token, tmp_path):
    (source := tmp_path / "password").write_bytes(" pässword \r\n".encode("utf-8-sig"))
    for name in ("a", "b"):
        status, out, err = token(f"create {name} --manage a-* --scram --password-file {source}")
        assert (status, out, err) == (0, f"created SCRAM user {name}\n", "")
    first, second = read_rules(file)
    assert (first.sha256, first.principal.manage) == ("", ("a-*",))
    assert len({one.salt for one in first.verifiers + second.verifiers}) == 4
    verifier = first.verifiers[0]
    salted = hashlib.pbkdf2_hmac("sha256", " pässword ".encode(), verifier.salt, 4096)
    assert verifier.server_key == hmac.digest(salted, b"Server Key", "sha256")
    listed = token("list -o json")[1]
    assert json.loads(listed)[0]["scram"] == ["SCRAM-SHA-256", "SCRAM-SHA-512"]
    assert verifier.stored_key.hex() not in listed + token("list")[1]


@pytest.mark.parametrize("data", [b"", b"\n", b"a\nb", b"\xff", b"a" * 5000], ids=len)
def test_a_password_file_must_have_one_line(file, token, tmp_path, data):
    (source := tmp_path / "password").write_bytes(data)
    status, _, err = token(f"create x --password-file {source}")
    assert status and "one line" in err and not file.exists()


def test_a_token_has_verifiers_only_on_request(file, token):
    token("create plain --admin")
    token("create both --admin --scram")
    assert [(len(one.sha256), len(one.verifiers)) for one in read_rules(file)] == [(64, 0), (64, 2)]


def test_edits_keep_comments_and_symbolic_links(file, token, tmp_path):
    target, data = tmp_path / "real", b"# caf\xe9\ncertificate x admin # ours\n"
    target.write_bytes(data)
    target.chmod(0o640)
    file.symlink_to(target)
    assert "now has mode 0600" in token("create x --admin")[2]
    assert len(read_rules(target)) == 2
    assert token("revoke x")[0] == 0
    assert file.is_symlink() and target.read_bytes() == data


def test_concurrent_edits_are_all_applied(file):
    def edit(number):
        create_token(file, Principal(f"old{number}"))
        revoke_token(file, f"old{number}")
        return hash_token(create_token(file, Principal(f"new{number}")))

    with ThreadPoolExecutor(8) as pool:
        assert set(pool.map(edit, range(16))) == {rule.sha256 for rule in read_rules(file)}


def test_a_failed_write_keeps_the_old_file(file, token, monkeypatch):
    def fail(_):
        raise OSError(28, "No space left on device")

    file.write_text(LINE)
    monkeypatch.setattr("sprawl.system.portable.fsync", fail)
    status, out, err = token("create x --admin")
    assert status and not out and "No space left" in err
    assert file.read_text() == LINE and list(file.parent.iterdir()) == [file]
