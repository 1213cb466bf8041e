"""The stored form of a webhook's settings."""

import orjson
import pytest

from sprawl.delivery.state.config import read_config
from sprawl.delivery.state.records import config_record, decode_config_record


@pytest.mark.parametrize(("concurrency", "stored"), [(1, 1), (16, None), (512, 512)])
def test_concurrency_is_stored_where_earlier_releases_ignore_it(
    concurrency: int, stored: int | None
) -> None:
    push = {"url": "http://127.0.0.1/", "secret_ref": "", "headers": {}}
    config = read_config("work", {"topics": ["jobs"], "push": push | {"concurrency": concurrency}})
    _, value = config_record(1, "work", config, is_paused=False)
    record = orjson.loads(value)
    assert (record["config"]["push"], record.get("push_concurrency")) == (push, stored)
    assert decode_config_record(value).config == config
