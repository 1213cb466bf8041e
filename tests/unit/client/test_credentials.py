"""Validation of the client's token and TLS options."""

import pytest

from sprawl.client import Client
from sprawl.client.http import Request
from sprawl.errors import InvalidRequest


@pytest.mark.parametrize("token", ["abc", "\ufeffabc\r\n", ' "abc" ', "Bearer abc"])
def test_token_is_accepted_as_pasted(token):
    [address] = Client("https://a.test", token=token).addresses
    assert b"\r\nAuthorization: Bearer abc\r\n" in Request("GET", "/").encode(address)


@pytest.mark.parametrize(
    ("urls", "options", "error"),
    [
        ("https://a.test,b.test", {}, "unencrypted to http://b.test"),
        ("a.test", {"ca_file": "ca.crt"}, "unencrypted"),
        ("https://a.test", {"token": "hunter2\r\nX: y"}, "invalid token"),
        ("https://a.test", {"token": "hunter2é"}, "invalid token"),
        ("https://a.test", {"ca_file": "missing.crt"}, "missing.crt: No such file"),
        ("https://a.test", {"key_file": "a.key"}, "requires a client certificate"),
        ("https://a.test", {"cert_file": "-----BEGIN hunter2"}, "not its contents"),
    ],
)
def test_bad_option_is_rejected_without_showing_the_secret(urls, options, error):
    with pytest.raises(InvalidRequest, match=error) as caught:
        Client(urls, **{"token": "hunter2"} | options)
    assert "hunter2" not in repr(caught.value)
