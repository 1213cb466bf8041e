"""Delay each request to a directory bucket, in every process that has this folder on its path."""

import os
import time
from collections.abc import Callable
from contextvars import ContextVar

from sprawl.cloud.store.folder import FolderStore

_DELAY_S = float(os.environ["BENCH_BUCKET_DELAY_MS"]) / 1e3
_is_in_request = ContextVar("is_in_request", default=False)


def _delayed(request: Callable[..., object]) -> Callable[..., object]:
    def call(*args: object, **kwargs: object) -> object:
        if not _is_in_request.get():
            time.sleep(_DELAY_S)
        token = _is_in_request.set(True)
        try:
            return request(*args, **kwargs)
        finally:
            _is_in_request.reset(token)

    return call


for _name in ("put", "put_unverified", "has_content", "clone", "get", "head", "page", "delete"):
    setattr(FolderStore, _name, _delayed(getattr(FolderStore, _name)))
