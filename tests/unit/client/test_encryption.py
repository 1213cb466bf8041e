"""The envelope format, data key reuse and key loading."""

import hashlib
import pickle
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from pyhpke import AEADId, CipherSuite, KDFId, KEMId, KEMKey

from sprawl.client import envelope
from sprawl.client.encryption import Encryption
from sprawl.client.keys import to_pem
from sprawl.errors import DecryptionFailed, InvalidRequest
from tests.support.security.encryption import key_pair

ALICE, BOB = key_pair(), key_pair()
HEADER, NONCE = slice(98), slice(98, 110)


def test_an_independent_hpke_implementation_decrypts_the_documented_format():
    data = Encryption(recipients=[ALICE.public, BOB.public]).encrypt("secret", key="k")
    assert data[:10] == b"\xffSPRAWLE\x01\x02"
    header, nonce, body = data[:186], data[186:198], data[198:]
    suite = CipherSuite.new(KEMId.DHKEM_X25519_HKDF_SHA256, KDFId.HKDF_SHA256, AEADId.AES256_GCM)
    for pair, entry in ((ALICE, data[10:98]), (BOB, data[98:186])):
        raw_public = KEMKey.from_pem(pair.public).to_public_bytes()
        assert entry[:8] == hashlib.sha256(raw_public).digest()[:8]
        context = suite.create_recipient_context(
            entry[8:40], KEMKey.from_pem(pair.private), info=b"sprawl data key v1"
        )
        assert AESGCM(context.open(entry[40:])).decrypt(nonce, body, header + b"k") == b"secret"
        assert pair.encryption().decrypt(data, "k") == b"secret"


def test_every_altered_byte_and_every_truncation_is_detected():
    data = Encryption(recipients=[ALICE.public, BOB.public]).encrypt("secret")
    keys = ALICE.encryption()
    assert keys.decrypt(data) == b"secret"
    for at in range(len(data)):
        for changed in (data[:at], data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]):
            with pytest.raises(DecryptionFailed):
                keys.decrypt(changed)
    with pytest.raises(DecryptionFailed, match="altered"):
        keys.decrypt(data, key="another")
    with pytest.raises(DecryptionFailed, match="altered"):
        keys.decrypt(data[:18] + bytes(32) + data[50:])  # A low-order encapsulated key.


def test_allow_plaintext_still_rejects_an_envelope_for_another_key():
    keys = pickle.loads(pickle.dumps(ALICE.encryption(allow_plaintext=True)))
    assert keys.decrypt(b"plain") == b"plain"
    data = BOB.encryption().encrypt("x")
    with pytest.raises(DecryptionFailed, match=f"encrypted to {data[10:18].hex()}"):
        keys.decrypt(data)


def test_a_data_key_expires(monkeypatch):
    keys = ALICE.encryption()
    clock = SimpleNamespace(monotonic=iter([0, 299, 300]).__next__)
    monkeypatch.setattr(envelope, "time", clock)
    headers = [keys.encrypt("x")[HEADER] for _ in range(3)]
    assert headers[0] == headers[1] != headers[2]


def test_threads_share_the_message_limit_and_never_repeat_a_nonce(monkeypatch):
    monkeypatch.setattr(envelope, "DATA_KEY_MESSAGES_MAX", 100)
    keys = ALICE.encryption()
    with ThreadPoolExecutor(8) as pool:
        batches = pool.map(keys.encryptor().encrypt_records, [[(None, b"x", None, 0)] * 10] * 200)
    envelopes = [record[1] for batch in batches for record in batch]
    assert len({data[NONCE] for data in envelopes}) == 2000
    assert len({data[HEADER] for data in envelopes}) == 20
    assert set(map(keys.decrypt, envelopes)) == {b"x"}


@pytest.mark.medium
def test_a_forked_child_uses_its_own_data_key_and_nonces():
    script = f"""
import os, sys
from sprawl.client.encryption import Encryption
assert "cryptography" not in sys.modules
keys = Encryption(recipients={ALICE.public!r})
print(keys.encrypt("x").hex(), flush=True)
if os.fork():
    os.wait()
print(keys.encrypt("x").hex())
"""
    output = subprocess.check_output([sys.executable, "-c", script], text=True, timeout=120)
    before, child, parent = map(bytes.fromhex, output.split())
    assert before[HEADER] == parent[HEADER] != child[HEADER]
    assert len({before[NONCE], parent[NONCE], child[NONCE]}) == 3


def test_a_missing_library_names_the_extra(monkeypatch):
    monkeypatch.setitem(sys.modules, "cryptography.hazmat.primitives.hpke", None)
    with pytest.raises(ImportError, match="`encryption` extra"):
        ALICE.encryption()


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("newline", ["\r\n", "  \n\n\t", " ", "\\n"])
def test_keys_load_as_editors_and_environment_files_save_them(tmp_path, encoding, newline):
    text = "# keys\n" + (BOB.private + ALICE.private).decode().replace("\n", newline)
    (path := tmp_path / "a.key").write_bytes(text.encode(encoding))
    for source in (path, f"{path}\r\n", text):
        assert Encryption(private_keys=source).decrypt(ALICE.encryption().encrypt("x")) == b"x"


@pytest.mark.parametrize(
    ("cause", "options"),
    [
        pytest.param(cause, options, id=cause)
        for cause, options in {
            "needs recipients": {},
            "cannot be read": {"recipients": "missing.pub"},
            "no public key": {"recipients": ALICE.private.decode()},
            "no private key": {"private_keys": ALICE.public},
            "incomplete": {"private_keys": BOB.private + ALICE.private[:-20]},
            "save it as UTF-8": {"private_keys": ALICE.private.decode().encode("utf-16")},
            "no PEM key": {"private_keys": ALICE.private.decode().splitlines()[1]},
            "block 2": {"private_keys": ALICE.private + to_pem(Ed25519PrivateKey.generate())},
            "no valid X25519": {"recipients": to_pem(X25519PublicKey.from_public_bytes(bytes(32)))},
        }.items()
    ],
)
def test_unusable_keys_are_rejected_without_being_quoted(cause, options):
    with pytest.raises(InvalidRequest, match=cause) as caught:
        Encryption(**options)
    assert ALICE.private.decode().splitlines()[1][-20:] not in caught.value.detail
