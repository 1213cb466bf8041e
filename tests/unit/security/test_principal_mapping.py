"""The subjects of client certificates, Kafka's mapping rules, and the users that they select."""

from datetime import UTC, datetime

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import NameOID as Oid

from sprawl.security import rights
from sprawl.security.authenticator import RuleAuthenticator
from sprawl.security.principal_mapping import PrincipalMapping
from sprawl.security.rules import hash_token, parse_rules
from sprawl.security.subjects import format_subject
from sprawl.security.users import Rights, UserRecord
from sprawl.system.clock import SystemClock
from tests.support.kafka.acls import binding

SUBJECT = "CN=Intern,OU=Ops,O=Shop"
SHORT_NAMES = "RULE:^CN=([^,]*).*$/$1/L"


def certificate(*parts):
    """Return a DER certificate whose subject has these lists of (OID, value) pairs."""
    names = [[x509.NameAttribute(*one) for one in part] for part in parts]
    subject = x509.Name(map(x509.RelativeDistinguishedName, names))
    key, now = Ed25519PrivateKey.generate(), datetime.now(UTC)
    issuer = x509.Name([x509.NameAttribute(Oid.COMMON_NAME, "ca")])
    builder = x509.CertificateBuilder(issuer, subject, key.public_key(), 1, now, now)
    return builder.sign(key, None).public_bytes(Encoding.DER)


@pytest.mark.parametrize(
    ("parts", "expected"),
    [
        ([], ""),
        ([[(Oid.COUNTRY_NAME, "DE")], [(Oid.COMMON_NAME, "Jürgen")]], "CN=Jürgen,C=DE"),
        ([[(Oid.DOMAIN_COMPONENT, "com")], [(Oid.USER_ID, "7")]], "UID=7,DC=com"),
        ([[(Oid.ORGANIZATION_NAME, "Shop, Inc.")]], r"O=Shop\, Inc."),
        ([[(Oid.COMMON_NAME, ' a=b #"\\ ')]], r"CN=\ a\=b \#\"\\\ "),
        ([[(Oid.EMAIL_ADDRESS, "a@b")]], "1.2.840.113549.1.9.1=#1603614062"),
        ([[(Oid.COMMON_NAME, "a"), (Oid.ORGANIZATIONAL_UNIT_NAME, "b")]], "CN=a+OU=b"),
        ([[(Oid.LOCALITY_NAME, "x" * 128)]], "L=" + "x" * 128),
    ],
)
def test_a_subject_has_javas_format(parts, expected):
    assert format_subject(certificate(*parts)) == expected


def test_a_truncated_certificate_has_no_subject():
    data = certificate([(Oid.COMMON_NAME, "a")])
    for length in range(len(data)):
        with pytest.raises(ValueError, match=r"truncated|not enough"):
            format_subject(data[:length])


@pytest.mark.parametrize(
    ("rules", "expected"),
    [
        ("DEFAULT", SUBJECT),
        ("", None),
        (SHORT_NAMES, "intern"),
        ("RULE:^CN=(.*?),OU=(.*?),O=Shop$/$1@$2/U", "INTERN@OPS"),
        ("RULE:CN=Intern/x/", None),
        (" RULE:^CN=(.*),OU=Dev$/$1/ , , DEFAULT,", SUBJECT),
        (f"DEFAULT,{SHORT_NAMES}", SUBJECT),
        (r"RULE:^CN=(\w{1,9}),.*$/a\/$10\$$4/", "a/Intern0$$4"),
        ("RULE:^CN=(?<user>[^,]*)(x)?.*$/${user}$2/", "Intern"),
    ],
)
def test_the_first_matching_rule_applies(rules, expected):
    assert PrincipalMapping(rules).map_subject(SUBJECT) == expected


@pytest.mark.parametrize(
    "rules",
    [
        "default",
        "RULE:a/b",
        "RULE:a/b/X",
        "RULE:(/b/",
        r"RULE:\p{Alpha}/b/",
        "RULE:[a-z&&[^x]]/b/",
        "RULE:(a)/${b}/",
    ],
)
def test_an_invalid_rule_is_rejected(rules):
    with pytest.raises(ValueError, match=r"invalid rule|not supported|unknown group"):
        PrincipalMapping(rules)


def authenticator(rules, *records):
    in_file = parse_rules(f"token ops admin sha256={hash_token('secret')}").values()
    mapping = None if rules is None else PrincipalMapping(rules)
    auth = RuleAuthenticator(in_file, SystemClock(), lambda: [b"key"], principal_mapping=mapping)
    for record in records:
        auth.put_user(record.name, record)
    return auth


def with_acl(name, acl="allow read topic orders"):
    return UserRecord(name, acls=(binding(acl),))


@pytest.mark.parametrize(("rules", "user"), [("DEFAULT", SUBJECT), (SHORT_NAMES, "intern")])
def test_a_certificate_logs_in_as_the_user_with_its_acls(rules, user):
    auth = authenticator(rules, with_acl(user))
    principal = auth.authenticate_certificate("Intern", SUBJECT)
    assert principal.name == user and rights.may_read(principal, "orders")
    assert auth.current_rights(user) == principal
    ticket, _ = auth.issue_ticket(principal, "", ["orders"], "", 60)
    assert auth.authenticate_ticket(ticket).read == ("orders",)
    auth.put_user(user, None)
    assert auth.authenticate_certificate("Intern", SUBJECT) is None
    assert auth.is_revoked(user) and auth.authenticate_ticket(ticket) is None


@pytest.mark.parametrize("name", ["ops", "*", "unknown"])
def test_a_subject_selects_only_an_existing_user_of_the_cluster(name):
    auth = authenticator(SHORT_NAMES, with_acl("*"), with_acl("ops"))
    assert auth.authenticate_certificate(name, f"CN={name}") is None


@pytest.mark.parametrize(("rules", "user"), [("DEFAULT", "intern"), (None, SUBJECT), ("", SUBJECT)])
def test_a_user_that_no_subject_can_select_still_needs_a_secret(rules, user):
    auth = authenticator(rules, with_acl(user))
    assert auth.is_revoked(user) and auth.authenticate_certificate("intern", SUBJECT) is None


def test_a_deny_for_the_subject_restricts_the_certificates_own_user():
    own = UserRecord("cert:Intern", Rights(read=(">",)))
    auth = authenticator("DEFAULT", own, with_acl(SUBJECT, "deny read topic salaries"))
    principal = auth.authenticate_certificate("Intern", SUBJECT)
    assert principal.name == own.name and rights.may_read(principal, "orders")
    assert not rights.may_read(principal, "salaries")


@pytest.mark.parametrize("is_admin", [False, True])
def test_a_certificate_of_the_auth_file_gets_only_the_denials_of_its_subject(is_admin):
    acls = (binding("deny read topic team.salaries"), binding("allow read topic orders"))
    shared = with_acl("*", "deny read topic team.audit")
    auth = authenticator("DEFAULT", UserRecord(SUBJECT, acls=acls), shared)
    auth.use_rules(
        parse_rules(f"certificate Intern {'admin' if is_admin else 'read=team.>'}").values()
    )
    principal = auth.authenticate_certificate("Intern", SUBJECT)
    assert rights.may_read(principal, "team.news") and not principal.has_own_acls
    for topic in ("team.salaries", "team.audit", "orders"):
        assert rights.may_read(principal, topic) == is_admin


def test_an_expired_certificate_user_does_not_fall_back_to_the_subject():
    auth = authenticator("DEFAULT", UserRecord("cert:Intern", expires_at_s=1), with_acl(SUBJECT))
    assert auth.authenticate_certificate("Intern", SUBJECT) is None
