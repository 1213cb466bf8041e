"""Parse object store settings from the environment."""

import os
from unittest import mock

from sprawl.cloud.store.location import StoreLocation
from sprawl.node.object_store import object_store
from sprawl.settings import load, parse_flags


def place_of(endpoint: str, **variables: str) -> StoreLocation:
    variables |= {"MINIO_ENDPOINT": endpoint}
    with mock.patch.dict(os.environ, variables, clear=True):
        return object_store(load(parse_flags([]), variables).settings)
