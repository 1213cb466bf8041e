"""Wait for the predictor of a real node."""

import time
from collections.abc import Callable
from typing import Any

import httpx

PATIENCE_S = 200


def await_predictor(ask: Callable[[], httpx.Response]) -> Any:
    """Retry until the predictor responds. It runs on spare CPU time, which may be scarce."""
    deadline = time.monotonic() + PATIENCE_S
    while True:
        try:
            response = ask()
        except httpx.ReadTimeout as error:
            reported = str(error)
        else:
            if response.status_code == 200:
                return response.json()
            reported = response.text
            assert response.status_code in (409, 503), reported
        assert time.monotonic() < deadline, reported
        time.sleep(0.1)
