"""Format the subject of a certificate as Java's ``X500Principal.getName`` does (RFC 2253).

Kafka derives principals from that text, so a copied ACL matches only if every character does.
Neither OpenSSL nor ``cryptography`` writes an attribute such as an email address in Java's form.
"""

import re
from collections.abc import Iterator
from typing import Final, NamedTuple

_KEYWORD_BY_OID: Final = {
    "2.5.4.3": "CN",
    "2.5.4.6": "C",
    "2.5.4.7": "L",
    "2.5.4.8": "ST",
    "2.5.4.9": "STREET",
    "2.5.4.10": "O",
    "2.5.4.11": "OU",
    "0.9.2342.19200300.100.1.1": "UID",
    "0.9.2342.19200300.100.1.25": "DC",
}
# UTF8String, PrintableString, T61String, IA5String, GeneralString and BMPString.
_ENCODING_BY_TAG: Final = {
    0x0C: "utf-8",
    0x13: "ascii",
    0x14: "latin-1",
    0x16: "ascii",
    0x1B: "ascii",
    0x1E: "utf-16-be",
}
_VERSION_TAG: Final = 0xA0
# The subject follows the serial number, the signature algorithm, the issuer and the validity.
_SUBJECT_INDEX: Final = 4
_SPECIAL_CHARACTER: Final = re.compile(r'[,=+<>#;"\\]')
_OUTER_SPACES: Final = re.compile(r"\A[ \r]+|[ \r]+\Z")
_FIRST_ATTRIBUTE: Final = re.compile(rf"({'|'.join(_KEYWORD_BY_OID.values())}|\d+(\.\d+)+)=")


class CertificateNames(NamedTuple):
    """The two names of a verified client certificate. Either can be empty.

    Attributes:
        name: The common name, or else the first DNS, URI or email alternative name.
        subject: The whole subject, such as ``CN=billing,O=Shop``.
    """

    name: str
    subject: str = ""


class _Element(NamedTuple):
    tag: int
    content: bytes
    encoded: bytes


def format_subject(certificate: bytes) -> str:
    """Return the subject of a DER certificate. Raises ValueError if it is malformed."""
    try:
        (outer,) = _parse_elements(certificate)
        signed, *_ = _parse_elements(outer.content)
        fields = [one for one in _parse_elements(signed.content) if one.tag != _VERSION_TAG]
        parts = [
            "+".join(map(_format_attribute, _parse_elements(part.content)))
            for part in _parse_elements(fields[_SUBJECT_INDEX].content)
        ]
    except IndexError:
        raise ValueError("the certificate is truncated") from None
    return ",".join(reversed(parts))


def is_subject(name: str) -> bool:
    """Return True if a user name starts like a result of ``format_subject``."""
    return _FIRST_ATTRIBUTE.match(name) is not None


def _format_attribute(attribute: _Element) -> str:
    kind, value = _parse_elements(attribute.content)
    oid = _format_oid(kind.content)
    keyword = _KEYWORD_BY_OID.get(oid)
    if keyword is None or value.tag not in _ENCODING_BY_TAG:
        return f"{keyword or oid}=#{value.encoded.hex()}"
    text = value.content.decode(_ENCODING_BY_TAG[value.tag], "replace")
    text = _SPECIAL_CHARACTER.sub(r"\\\g<0>", text).replace("\0", "\\00")
    text = _OUTER_SPACES.sub(lambda found: "".join(f"\\{one}" for one in found[0]), text)
    return f"{keyword}={text}"


def _format_oid(content: bytes) -> str:
    numbers, number = [], 0
    for byte in content:
        number = number << 7 | byte & 0x7F
        if byte < 0x80:
            numbers.append(number)
            number = 0
    # The first number combines two arcs.
    root = min(numbers[0] // 40, 2)
    return ".".join(map(str, (root, numbers[0] - 40 * root, *numbers[1:])))


def _parse_elements(data: bytes) -> Iterator[_Element]:
    start = 0
    while start < len(data):
        length, content_start = data[start + 1], start + 2
        if length == 0x80:
            raise ValueError("the certificate has an indefinite length, which DER forbids")
        if length > 0x80:
            content_start += length & 0x7F
            length = int.from_bytes(data[start + 2 : content_start])
        if (end := content_start + length) > len(data):
            raise ValueError("the certificate is truncated")
        yield _Element(data[start], data[content_start:end], data[start:end])
        start = end
