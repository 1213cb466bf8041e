"""Header names are looked up in any case."""

from sprawl.client import Message
from sprawl.client._header_names import header_values
from sprawl.client.replies import reply_id_of


def test_only_the_case_of_ascii_letters_is_ignored():
    headers = [("Café", 1), ("CAFÉ", 2), (b"\xff", 3), ("café", 4)]
    assert header_values(headers, "cAfé") == [1, 4]


def test_a_request_is_recognized_after_a_library_has_capitalized_its_header():
    headers = [(b"Sprawl-Reply-To", b"jobs/" + b"a" * 64)]
    assert reply_id_of(Message("jobs", "id", 0, 0, 0, None, b"", headers)) == "a" * 64
