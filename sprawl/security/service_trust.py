"""The CAs that a node trusts for the object store, credential endpoints and webhooks."""

import os
import ssl
import threading
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Final

from sprawl.util.pem import PemError
from sprawl.util.tls import client_context

_lock: Final = threading.Lock()


def service_context() -> ssl.SSLContext:
    """Return the shared client context for these services.

    It trusts ``SSL_CERT_FILE``, or else certifi's bundle, and is rebuilt when that file changes.
    Rebuilding blocks for tens of milliseconds.
    """
    # Imported lazily, because it loads a dozen modules that nothing else needs.
    import certifi

    path = os.environ.get("SSL_CERT_FILE") or certifi.where()
    version = None
    with suppress(OSError):  # Loading reports the cause.
        stat = Path(path).stat()
        version = stat.st_ino, stat.st_ctime_ns, stat.st_size
    try:
        with _lock:
            return _cached_client_context(path, version)
    except PemError as error:
        raise PemError(f"invalid SSL_CERT_FILE: {error}") from None


@lru_cache(maxsize=1)
def _cached_client_context(ca_file: str, _version: object) -> ssl.SSLContext:
    return client_context(ca_file)
