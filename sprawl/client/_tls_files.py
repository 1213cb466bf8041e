"""A client's TLS context, which follows changes to its certificate files."""

import ssl
from pathlib import Path
from typing import Final

from sprawl.client._logging import get_logger
from sprawl.client.credentials import Credentials
from sprawl.util.pem import PemError
from sprawl.util.tls import client_context


class TlsFiles:
    """Provides the context for each new connection. Raises ``InvalidRequest`` for an unusable file."""

    def __init__(self, credentials: Credentials) -> None:
        # The program may change its working directory later.
        self._paths: Final = [
            path and str(Path(path).absolute())
            for path in (credentials.ca_file, credentials.cert_file, credentials.key_file)
        ]
        self._loaded = self._read_versions(), credentials.tls_context()
        self._reported_versions: object = None

    def current_context(self) -> ssl.SSLContext:
        """Return the context, after reloading the files if one has changed.

        The previous context stays in use while the files are unusable, as they are between the
        writes of a certificate and its key.
        """
        versions = self._read_versions()
        if versions != self._loaded[0]:
            try:
                # A single assignment, because several threads may open connections.
                self._loaded = versions, client_context(*self._paths)
            except PemError as error:
                if versions != self._reported_versions:
                    self._reported_versions = versions
                    get_logger(__name__).warning("keeping the previous TLS files: %s", error)
        return self._loaded[1]

    def _read_versions(self) -> list[tuple[int, ...]]:
        return [_file_version(Path(path)) for path in self._paths if path]


def _file_version(path: Path) -> tuple[int, ...]:
    """Return values that change when the file is rewritten or replaced."""
    try:
        status = path.stat()
    except OSError, ValueError:
        return ()
    return status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns
