"""Generation, renewal and validation of a cluster's Secrets."""

import textwrap
from collections import defaultdict
from datetime import UTC, datetime, timedelta

import pytest
from cryptography.x509 import load_pem_x509_certificate

from sprawl.operator.credentials import decode_secret, desired_secrets
from sprawl.operator.model import Cluster, ReconcileError


def generate(stored, day=0, supplied=None):
    spec = {
        "ports": {"http": 8080},
        "tls": {"enabled": True, "validityDays": 90},
        "authentication": {"enabled": True},
    }
    if supplied:
        spec[supplied]["secretName"] = "mine"
    found = {name: {k: v.encode() for k, v in data.items()} for name, data in stored.items()}
    now = datetime(2030, 1, 1, tzinfo=UTC) + timedelta(days=day)
    return desired_secrets(Cluster("c", "default", "uid", spec), defaultdict(dict, found), now)


def test_certificate_is_renewed_after_two_thirds_of_its_validity():
    first = generate({})
    assert generate(first, 59) == first
    assert [name for name, data in generate(first, 61).items() if data != first[name]] == ["c-node"]


def test_previous_ca_verifies_certificates_of_the_renewed_one():
    first = generate({})
    later = generate(first, 3_000)
    old, new = (load_pem_x509_certificate(s["c-admin"]["ca.crt"].encode()) for s in (first, later))
    assert new.not_valid_after_utc > old.not_valid_after_utc
    load_pem_x509_certificate(later["c-node"]["tls.crt"].encode()).verify_directly_issued_by(old)


@pytest.mark.parametrize("deleted", ["c-operator", "c-node"])
def test_cluster_secret_survives_the_deletion_of_one_secret(deleted):
    first = generate({})
    assert (
        generate(first | {deleted: {}})[deleted]["cluster.secret"]
        == first[deleted]["cluster.secret"]
    )


def test_supplied_certificate_reaches_the_nodes_without_indentation():
    pair = generate({})["c-node"]
    indented = {key: "\ufeff" + textwrap.indent(text, "  ") for key, text in pair.items()}
    copied = generate({"mine": indented}, supplied="tls")["c-node"]
    assert (copied["server-tls.crt"], copied["server-tls.key"]) == (
        pair["tls.crt"],
        pair["tls.key"],
    )


def test_secret_in_utf16_is_rejected():
    with pytest.raises(ReconcileError, match=r"token in Secret mine .* save it as UTF-8"):
        decode_secret("mine", "token", "abc".encode("utf-16"))


def test_invalid_supplied_secret_is_rejected():
    one, other = generate({})["c-node"], generate({})["c-node"]
    for section, data, message in (
        ("tls", one | {"tls.key": other["tls.key"]}, "does not match"),
        ("tls", one | {"ca.crt": "text"}, "must be PEM"),
        ("authentication", {"auth.conf": "# rules\nnonsense"}, "line 2"),
    ):
        with pytest.raises(ReconcileError, match=message):
            generate({"mine": data}, supplied=section)
