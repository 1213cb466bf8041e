"""Mapping of webhook responses to ack actions."""

import time

import pytest

from sprawl.delivery.push.response import classify_response
from sprawl.limits import PUSH_RETRY_AFTER_S_MAX

# Sun, 06 Nov 1994 08:49:37 GMT
THEN_S = 784_111_777


def test_only_2xx_is_an_ack() -> None:
    acked = [status for status in range(200, 600) if classify_response(status, "", 0).verb == "ack"]
    assert acked == list(range(200, 300))


def test_deferral_statuses_cost_no_attempt() -> None:
    deferred = [
        status for status in range(200, 600) if classify_response(status, "", 0).verb == "defer"
    ]
    assert deferred == [410, 429, 503]
    assert [s for s in range(200, 600) if classify_response(s, "", 0).is_endpoint_gone] == [410]


def test_redirect_reports_its_cause() -> None:
    assert classify_response(307, "", 0).cause == "answered 307, and redirects are not followed"


@pytest.mark.parametrize(
    ("location", "shown"),
    [
        (
            "https://hooks.internal.example.com/orders/",
            "https://hooks.internal.example.com/orders/",
        ),
        (" /v2/hook ", "/v2/hook"),
        ("https://me:secret@example.com/hook?key=secret", "https://...@example.com/hook?..."),
        ("/a\x1b[2J \xe9", "/a%1B[2J%20%E9"),
        ("/a" * 500, "/a" * 100),
    ],
)
def test_redirect_names_its_location_only_to_admins(location: str, shown: str) -> None:
    result = classify_response(308, "", 0, location=location)
    assert result.cause == "answered 308, and redirects are not followed"
    assert result.cause_for_admins == f"{result.cause}; its Location is {shown}"


@pytest.mark.parametrize(
    ("header", "seconds"),
    [
        ("120", 120),
        (" 0 ", 0),
        ("0" * 20 + "60", 60),
        ("9" * 5_000, PUSH_RETRY_AFTER_S_MAX),
        ("Sun, 06 Nov 1994 08:49:37 GMT", 7),
        ("Sun, 06 Nov 1993 08:49:37 GMT", 0),
        *(
            (header, None)
            for header in ("", "soon", "-1", "1.5", "²", "Sun, 99 Nov 1994 08:49:37 GMT")
        ),
    ],
)
def test_retry_after_is_seconds_or_a_date_and_bounded(header: str, seconds: float | None) -> None:
    for status in (429, 500, 503):
        assert classify_response(status, header, THEN_S - 7).retry_after_s == seconds


@pytest.mark.parametrize("date", ["Sunday, 06-Nov-94 08:49:37 GMT", "Sun Nov  6 08:49:37 1994"])
def test_obsolete_date_formats_are_in_utc(date: str) -> None:
    try:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("TZ", "JST-9")
            time.tzset()
            assert classify_response(503, date, THEN_S - 7).retry_after_s == 7
    finally:
        time.tzset()


def test_date_is_relative_to_the_clock_of_the_receiver() -> None:
    retry_after, date = "Sun, 06 Nov 1994 08:49:37 GMT", "Sun, 06 Nov 1994 08:48:37 GMT"
    for skew_s in (-900, 900):
        assert classify_response(503, retry_after, THEN_S + skew_s, date).retry_after_s == 60
