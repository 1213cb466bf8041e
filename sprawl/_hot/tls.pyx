# cython: language_level=3, freethreading_compatible=True
"""The record layer of an established TLS connection, using OpenSSL through ``ssl.SSLObject``.

Unlike the event loop's TLS transport, it buffers no plaintext. The socket's write buffer is the only
one, so backpressure and stall detection work as they do without TLS, and a request costs one
``SSL_read`` and one ``SSL_write``. ``sprawl.edge.transport.tls_handshakes`` performs the handshake.
"""

import ssl

cdef object SSLError = ssl.SSLError
cdef object SSLWantReadError = ssl.SSLWantReadError
cdef object SSLZeroReturnError = ssl.SSLZeroReturnError

# The largest plaintext of one record (RFC 8446, section 5.1).
cdef object RECORD_BYTES = 16_384
# A memory BIO never shrinks, so data passes through it in slices of this size.
cdef Py_ssize_t SLICE_BYTES = 16_384


cdef class TlsConnection:
    """The socket's protocol and the HTTP protocol's transport."""

    cdef object __weakref__
    cdef object transport
    cdef object protocol
    cdef object session
    cdef object incoming
    cdef object outgoing
    cdef object client_name
    cdef bint is_closed
    cdef bint has_sent_eof
    # Bound methods, looked up once.
    cdef object feed
    cdef object decrypt
    cdef object encrypt
    cdef object take_records

    def __init__(self, transport, protocol, session, incoming, outgoing, client_name):
        self.transport = transport
        self.protocol = protocol
        self.session = session
        self.incoming = incoming
        self.outgoing = outgoing
        self.client_name = client_name
        self.feed = incoming.write
        self.decrypt = session.read
        self.encrypt = session.write
        self.take_records = outgoing.read

    # asyncio.Protocol

    def data_received(self, bytes data):
        cdef list parts = []
        cdef Py_ssize_t start = 0
        cdef bint is_open = True
        if self.is_closed:
            if self.has_sent_eof:
                # The protocol discards the input, so there is no need to decrypt it.
                self.protocol.data_received(data)
            return
        try:
            while is_open:
                self.feed(data if len(data) <= SLICE_BYTES else data[start : start + SLICE_BYTES])
                is_open = self.read_records(parts)
                start += SLICE_BYTES
                if start >= len(data):
                    break
        except SSLError:
            self.abort()
            return
        if parts:
            self.protocol.data_received(parts[0] if len(parts) == 1 else b"".join(parts))
        if not is_open:
            # The protocol may still hold a response that is ready.
            self.protocol.eof_received()
            self.close()
        elif self.outgoing.pending:
            # OpenSSL responded to a control message. Reading does not pause for such output.
            if self.is_closed or self.transport.get_write_buffer_size():
                self.abort()
            else:
                self.transport.write(self.take_records())

    cdef bint read_records(self, list parts) except -1:
        """Decrypt every complete record. Return False after the client's ``close_notify``."""
        try:
            # Read-ahead is off, so OpenSSL holds no complete record once the BIO is empty.
            while self.incoming.pending:
                part = self.decrypt(RECORD_BYTES)
                if not part:
                    return False
                parts.append(part)
        except SSLWantReadError:
            pass
        except SSLZeroReturnError:
            return False
        return True

    def eof_received(self):
        # HTTP requests delimit themselves, so a missing close_notify cannot truncate one unnoticed.
        if self.protocol.eof_received():
            return True
        self.close()
        return False

    def connection_lost(self, error):
        self.is_closed = True
        protocol, self.protocol = self.protocol, None
        protocol.connection_lost(error)

    def pause_writing(self):
        self.protocol.pause_writing()

    def resume_writing(self):
        self.protocol.resume_writing()

    # asyncio.Transport

    def write(self, data):
        if type(data) is not bytes or len(<bytes>data) > SLICE_BYTES:
            self.writelines((data,))
        elif data and not self.is_closed:
            try:
                self.encrypt(data)
            except SSLError:
                self.abort()
            else:
                self.transport.write(self.take_records())

    def writelines(self, parts):
        cdef list records = []
        if self.is_closed:
            return
        try:
            for part in parts:
                view = memoryview(part)
                for start in range(0, len(view), SLICE_BYTES):
                    self.encrypt(view[start : start + SLICE_BYTES])
                    records.append(self.take_records())
        except SSLError:
            self.abort()
        else:
            # One call, because it can invoke pause_writing and records must stay in order.
            self.transport.writelines(records)

    def close(self):
        """Send ``close_notify``, and close after flushing without waiting for the client's."""
        self.send_close_notify()
        self.transport.close()

    def write_eof(self):
        """Send ``close_notify`` and half-close the socket. Further input is passed on encrypted."""
        self.send_close_notify()
        self.has_sent_eof = True
        if not self.transport.is_closing():
            self.transport.write_eof()

    cdef send_close_notify(self):
        if self.is_closing():
            return
        self.is_closed = True
        try:
            self.session.unwrap()
        except SSLError:
            pass
        self.transport.write(self.take_records())

    def abort(self):
        self.is_closed = True
        self.transport.abort()

    def is_closing(self):
        return self.is_closed or self.transport.is_closing()

    def get_extra_info(self, name, default=None):
        if name == "client_name":
            return self.client_name
        if name == "ssl_object":
            return self.session
        return self.transport.get_extra_info(name, default)

    def set_protocol(self, protocol):
        self.protocol = protocol

    def pause_reading(self):
        self.transport.pause_reading()

    def resume_reading(self):
        self.transport.resume_reading()

    def get_write_buffer_size(self):
        return self.transport.get_write_buffer_size()

    def set_write_buffer_limits(self, high=None, low=None):
        self.transport.set_write_buffer_limits(high, low)
