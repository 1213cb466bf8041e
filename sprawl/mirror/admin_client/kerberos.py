"""The GSSAPI mechanism of SASL (RFC 4752), with the system's MIT Kerberos library.

A librdkafka that supports Kerberos already needs this library. The Python bindings would add a
package that has no wheel for Linux.
"""

import asyncio
import ctypes
import functools
from collections.abc import Awaitable, Callable, Generator, Mapping
from contextlib import ExitStack
from ctypes import byref, c_char_p, c_size_t, c_uint32, c_void_p
from typing import Any, Final

from sprawl.errors import InvalidRequest, NotAllowed

_LIBRARY: Final = "libgssapi_krb5.so.2"
# Constants of RFC 2744.
_ERROR_BITS: Final = 0xFFFF0000
_CONTINUE_NEEDED: Final = 1
_MUTUAL_AUTHENTICATION_AND_INTEGRITY: Final = 2 | 32
_INITIATE: Final = 1
_GSS_CODE, _MECHANISM_CODE = 1, 2
_NO_SECURITY_LAYER: Final = b"\x01\0\0\0"


class _Buffer(ctypes.Structure):
    _fields_ = (("length", c_size_t), ("value", c_void_p))


class _Store(ctypes.Structure):
    """A ``gss_key_value_set_desc``. Its elements are alternating keys and values."""

    _fields_ = (("count", c_uint32), ("elements", ctypes.POINTER(c_char_p)))


async def log_in(
    exchange: Callable[[bytes], Awaitable[bytes]], config: Mapping[str, str], host: str
) -> None:
    """Authenticate to the broker on ``host``. Raise SprawlError."""
    # A step may wait for the KDC, so it runs in a thread, which a cancellation does not stop. The
    # generator frees its handles only when that thread has dropped it too.
    steps = _negotiate(config, host)
    message = await asyncio.to_thread(steps.send, None)
    while message is not None:
        message = await asyncio.to_thread(steps.send, await exchange(message))


def _negotiate(config: Mapping[str, str], host: str) -> Generator[bytes | None, Any]:
    """Yield each message for the broker and receive its response. Yield None at the end."""
    library, minor = _load_library(), c_uint32()
    service = config.get("sasl.kerberos.service.name", "kafka")
    with ExitStack() as handles:
        broker = _import_name(f"{service}@{host}", "GSS_C_NT_HOSTBASED_SERVICE", handles)
        credentials, context = _acquire_credentials(config, handles), c_void_p()
        handles.callback(library.gss_delete_sec_context, byref(minor), byref(context), None)
        received, status = b"", _CONTINUE_NEEDED
        while status & _CONTINUE_NEEDED:
            token = _Buffer()
            status = _call(
                "gss_init_sec_context",
                *(credentials, byref(context), broker, None, _MUTUAL_AUTHENTICATION_AND_INTEGRITY),
                *(0, None, _as_buffer(received), None, byref(token), None, None),
            )
            received = yield _take(token)
        offer, choice = _Buffer(), _Buffer()
        _call("gss_unwrap", context, _as_buffer(received), byref(offer), None, None)
        if not int.from_bytes(_take(offer)[:1]) & _NO_SECURITY_LAYER[0]:
            raise NotAllowed("the broker requires a SASL security layer; use SASL_SSL instead")
        _call("gss_wrap", context, 0, 0, _as_buffer(_NO_SECURITY_LAYER), None, byref(choice))
        yield _take(choice)
    yield None


def _acquire_credentials(config: Mapping[str, str], handles: ExitStack) -> c_void_p:
    """Log in with the keytab. Without one, return the null handle, which selects the ticket cache."""
    credentials, name = c_void_p(), c_void_p()
    if keytab := config.get("sasl.kerberos.keytab"):
        if principal := config.get("sasl.kerberos.principal"):
            name = _import_name(principal, "GSS_C_NT_USER_NAME", handles)
        cache = f"MEMORY:sprawl-{principal}"
        elements = (c_char_p * 4)(b"client_keytab", keytab.encode(), b"ccache", cache.encode())
        _call(
            "gss_acquire_cred_from",
            *(name, 0, None, _INITIATE, byref(_Store(2, elements)), byref(credentials), None, None),
        )
        handles.callback(_load_library().gss_release_cred, byref(c_uint32()), byref(credentials))
    return credentials


def _import_name(text: str, kind: str, handles: ExitStack) -> c_void_p:
    library, name = _load_library(), c_void_p()
    _call("gss_import_name", _as_buffer(text.encode()), c_void_p.in_dll(library, kind), byref(name))
    handles.callback(library.gss_release_name, byref(c_uint32()), byref(name))
    return name


def _call(function: str, *arguments: object) -> int:
    """Call a GSS-API function, and return its status. Raise NotAllowed if it fails."""
    library, minor = _load_library(), c_uint32()
    status: int = library[function](byref(minor), *arguments)
    if status & _ERROR_BITS:
        code = (minor, _MECHANISM_CODE) if minor.value else (status, _GSS_CODE)
        text = _Buffer()
        library.gss_display_status(byref(c_uint32()), *code, None, byref(c_uint32()), byref(text))
        raise NotAllowed(f"the Kerberos login failed: {_take(text).decode(errors='replace')}")
    return status


def _as_buffer(data: bytes) -> object:
    copy = ctypes.create_string_buffer(data)
    buffer = _Buffer(len(data), ctypes.addressof(copy))
    buffer.copy = copy  # The structure must keep its memory alive.
    return byref(buffer)


def _take(buffer: _Buffer) -> bytes:
    """Copy and free a buffer that the library has filled."""
    data = ctypes.string_at(buffer.value, buffer.length) if buffer.length else b""
    _load_library().gss_release_buffer(byref(c_uint32()), byref(buffer))
    return data


@functools.cache
def _load_library() -> ctypes.CDLL:
    try:
        return ctypes.CDLL(_LIBRARY)
    except OSError:
        raise InvalidRequest(
            f"sasl.mechanism GSSAPI needs MIT Kerberos, but {_LIBRARY} is not installed"
        ) from None
