# cython: language_level=3, freethreading_compatible=True, auto_pickle=False
"""Reads and writes Kafka messages, as described by the layouts that ``sprawl.kafka.codec`` builds.

All input goes through ``Reader.take`` and all output through ``Writer.extend``, which check bounds.
"""

cimport cython
from cpython.bytes cimport PyBytes_FromStringAndSize
from cpython.mem cimport PyMem_Free, PyMem_Realloc
from cpython.object cimport PyObject_GenericSetAttr
from cpython.ref cimport Py_INCREF
from cpython.tuple cimport PyTuple_New, PyTuple_SET_ITEM
from cpython.unicode cimport PyUnicode_AsUTF8AndSize, PyUnicode_DecodeUTF8
from libc.stdint cimport INT16_MAX, int64_t, uint16_t, uint64_t
from libc.string cimport memcpy

from datetime import UTC, datetime, timedelta
from uuid import UUID


cdef enum Kind:
    INTEGER, UINT16, BOOL, FLOAT, DURATION, TIMESTAMP, ID, STRING, BYTES, STRUCT

# The kind of each of kio's primitive types, and the bytes of its value or of its fixed-size length.
cdef dict PRIMITIVES = {
    "int8": (INTEGER, 1),
    "int16": (INTEGER, 2),
    "int32": (INTEGER, 4),
    "int64": (INTEGER, 8),
    "error_code": (INTEGER, 2),
    "uint16": (UINT16, 2),
    "bool": (BOOL, 1),
    "float64": (FLOAT, 8),
    "timedelta_i32": (DURATION, 4),
    "timedelta_i64": (DURATION, 8),
    "datetime_i64": (TIMESTAMP, 8),
    "uuid": (ID, 16),
    "string": (STRING, 2),
    "bytes": (BYTES, 4),
    "records": (BYTES, 4),
}
cdef int ARRAY_LENGTH_BYTES = 4
# Clients send the largest int64 for "forever", which a timedelta cannot hold.
cdef int64_t DURATION_MS_MAX = 2**50
cdef bytes NULL_UUID = bytes(16)
cdef object UNIX_EPOCH = datetime.fromtimestamp(0, UTC)
cdef object MILLISECOND = timedelta(milliseconds=1)
cdef object new_instance = object.__new__
# A waiting thread asks for the GIL only after a whole switch interval without a release, so a hold
# must outlast that interval. After a shorter one, this thread can take the GIL straight back.
cdef int VALUES_PER_GIL_HOLD = 4_096


cdef inline void share_gil(int* values_count) noexcept:
    """Count a value, and regularly let the event loop run if this is another thread."""
    values_count[0] += 1
    if values_count[0] == VALUES_PER_GIL_HOLD:
        values_count[0] = 0
        with nogil:
            pass


@cython.final
cdef class FieldLayout:
    """The encoding of one field. ``kind`` is a primitive type or the layout of a nested struct."""

    cdef str name
    cdef Kind kind
    cdef int width
    cdef StructLayout nested
    cdef bint is_array, is_nullable, is_compact
    cdef object tag, default

    def __cinit__(self, str name not None, kind, *, is_array, is_nullable, is_compact, tag, default):
        if isinstance(kind, StructLayout):
            self.kind, self.nested = STRUCT, kind
        else:
            self.kind, self.width = PRIMITIVES[kind]
        self.name = name
        self.is_array = is_array
        self.is_nullable = is_nullable
        self.is_compact = is_compact
        self.tag = tag
        self.default = default


@cython.final
cdef class StructLayout:
    """The encoding of a class. ``fields`` are in wire order, and tagged ones are sorted by tag.

    If the class is ``tuple``, the struct is decoded into a tuple of its untagged fields.
    """

    cdef object struct
    cdef list fields, tagged_fields
    cdef bint is_flexible

    def __cinit__(self, struct, fields, *, is_flexible):
        cdef FieldLayout field
        self.struct = struct
        self.is_flexible = is_flexible
        self.fields, self.tagged_fields = [], []
        for field in fields:
            (self.fields if field.tag is None else self.tagged_fields).append(field)

    def encode(self, values):
        """Encode a mapping of field names. Raises OverflowError if a value does not fit its field."""
        cdef Writer writer = Writer.__new__(Writer)
        writer.write_struct(self, values)
        return writer.to_bytes()


@cython.final
cdef class Rows:
    """An array of structs as tuples of the untagged fields ``names``. It is cheaper than dicts."""

    cdef tuple names, rows

    def __cinit__(self, tuple names not None, rows):
        self.names = names
        self.rows = tuple(rows)


@cython.final
cdef class Reader:
    """Reads one request. Raises ValueError if it is malformed, or OverflowError over ``items_max`` items."""

    cdef bytes frame
    cdef Py_ssize_t position
    cdef int64_t items_count, items_max
    cdef int values_count

    def __cinit__(self, bytes frame not None, int64_t items_max):
        self.frame = frame
        self.items_max = items_max

    def read_header(self):
        """Return the API key, the version, the correlation id and the client id."""
        key = self.read_integer(2)
        version = self.read_integer(2)
        correlation_id = self.read_integer(4)
        return key, version, correlation_id, self.read_string(False) or ""

    def read_body(self, StructLayout layout not None):
        """Return the rest of the request as an instance of the layout's class."""
        if layout.is_flexible:
            self.skip_tagged_fields()
        return self.read_struct(layout)

    cdef object read_struct(self, StructLayout layout):
        cdef FieldLayout field
        if layout.struct is tuple:
            return self.read_row(layout)
        # The constructor of a frozen dataclass would take several times as long as the parsing.
        instance = new_instance(layout.struct)
        for field in layout.fields:
            value = self.read_array(field) if field.is_array else self.read_value(field, field.is_nullable)
            PyObject_GenericSetAttr(instance, field.name, value)
        if layout.is_flexible:
            self.skip_tagged_fields()
            for field in layout.tagged_fields:
                PyObject_GenericSetAttr(instance, field.name, field.default)
        return instance

    cdef tuple read_row(self, StructLayout layout):
        cdef FieldLayout field
        cdef Py_ssize_t column
        cdef tuple row = PyTuple_New(len(layout.fields))
        for column, field in enumerate(layout.fields):
            value = self.read_array(field) if field.is_array else self.read_value(field, field.is_nullable)
            # The tuple takes over a reference.
            Py_INCREF(value)
            PyTuple_SET_ITEM(row, column, value)
        if layout.is_flexible:
            self.skip_tagged_fields()
        return row

    cdef object read_array(self, FieldLayout field):
        cdef int64_t count = self.read_length(field.is_compact, ARRAY_LENGTH_BYTES)
        if count < 0:
            # kio does not mark every nullable array, so null is read as empty where it is not.
            return None if field.is_nullable else ()
        self.count_items(count)
        return tuple([self.read_value(field, False) for _ in range(count)])

    cdef object read_value(self, FieldLayout field, bint is_nullable):
        cdef int64_t length
        share_gil(&self.values_count)
        if field.kind == STRUCT:
            return None if is_nullable and self.read_integer(1) < 0 else self.read_struct(field.nested)
        if field.kind == ID:
            value = self.read_bytes(field.width)
            return None if value == NULL_UUID else UUID(bytes=value)
        if field.kind == STRING:
            value = self.read_string(field.is_compact)
        elif field.kind == BYTES:
            length = self.read_length(field.is_compact, field.width)
            value = None if length < 0 else self.read_bytes(length)
        else:
            return self.read_number(field)
        if value is None and not is_nullable:
            raise ValueError(f"the field {field.name} is null")
        return value

    cdef object read_number(self, FieldLayout field):
        cdef int64_t number = self.read_integer(field.width)
        cdef double real
        if field.kind == BOOL:
            return number != 0
        if field.kind == UINT16:
            return <uint16_t>number
        if field.kind == DURATION:
            return MILLISECOND * max(-1, min(number, DURATION_MS_MAX))
        if field.kind == FLOAT:
            memcpy(&real, &number, sizeof(real))
            return real
        assert field.kind == INTEGER, "only responses have timestamps"
        return number

    cdef str read_string(self, bint is_compact):
        cdef int64_t length = self.read_length(is_compact, 2)
        if length < 0:
            return None
        cdef str text = PyUnicode_DecodeUTF8(self.take(length), length, "replace")
        # A replacement character has three bytes, and the result must still fit in a response.
        if 3 * length > INT16_MAX and len(text.encode()) > INT16_MAX:
            raise ValueError(f"a string is longer than {INT16_MAX:,} bytes as UTF-8")
        return text

    cdef bytes read_bytes(self, int64_t length):
        return PyBytes_FromStringAndSize(self.take(length), length)

    cdef int64_t read_length(self, bint is_compact, int width) except -2:
        """Return a length, or -1 for null."""
        cdef int64_t length = self.read_varint() - 1 if is_compact else self.read_integer(width)
        if length < -1 or (width == 2 and length > INT16_MAX):
            raise ValueError(f"the length {length} is out of range")
        return length

    cdef int skip_tagged_fields(self) except -1:
        cdef int64_t count = self.read_varint()
        self.count_items(count)
        for _ in range(count):
            self.read_varint()
            self.take(self.read_varint())

    cdef int count_items(self, int64_t count) except -1:
        self.items_count += count
        if self.items_count > self.items_max:
            raise OverflowError(f"arrays exceed kafka_request_items_max {self.items_max}")

    cdef int64_t read_varint(self) except -1:
        cdef int64_t value = 0, byte
        cdef int shift
        for shift in range(0, 35, 7):
            byte = <unsigned char>self.take(1)[0]
            value |= (byte & 0x7F) << shift
            if byte < 0x80:
                return value
        raise ValueError("a varint is longer than 5 bytes")

    cdef int64_t read_integer(self, int width) except? -2:
        cdef const char* data = self.take(width)
        cdef int64_t value = <signed char>data[0]
        cdef int at
        for at in range(1, width):
            value = value * 256 + <unsigned char>data[at]
        return value

    cdef const char* take(self, int64_t count) except NULL:
        cdef const char* data = self.frame
        if not 0 <= count <= len(self.frame) - self.position:
            raise ValueError("a field extends beyond the end of the request")
        data += self.position
        self.position += count
        return data


@cython.final
@cython.internal
cdef class Writer:
    """A growing buffer. None is written as null, or as zero or empty if the field is not nullable."""

    cdef char* data
    cdef Py_ssize_t size, capacity
    cdef int values_count

    def __dealloc__(self):
        PyMem_Free(self.data)

    cdef bytes to_bytes(self):
        return PyBytes_FromStringAndSize(self.data, self.size)

    cdef int write_struct(self, StructLayout layout, object given) except -1:
        cdef FieldLayout field
        if type(given) is bytes:
            return self.write_bytes(given)
        cdef dict values = given if type(given) is dict else dict(given or ())
        for field in layout.fields:
            self.write_field(field, values.get(field.name, field.default))
        if layout.tagged_fields:
            self.write_tagged_fields(layout, values)
        elif layout.is_flexible:
            self.write_varint(0)

    cdef int write_tagged_fields(self, StructLayout layout, dict values) except -1:
        """Write the tagged fields that differ from their defaults."""
        cdef FieldLayout field
        cdef list present = []
        for field in layout.tagged_fields:
            value = values.get(field.name)
            if value is not None:
                data = encode_field(field, value)
                # A struct's default is an instance, and equals the defaults of its own fields.
                if data != encode_field(field, None if field.kind == STRUCT else field.default):
                    present.append((field.tag, data))
        self.write_varint(len(present))
        for tag, data in present:
            self.write_varint(tag)
            self.write_varint(len(data))
            self.write_bytes(data)

    cdef int write_field(self, FieldLayout field, object value) except -1:
        if not field.is_array:
            return self.write_value(field, value, field.is_nullable)
        if value is None:
            return self.write_length(field, -1 if field.is_nullable else 0, ARRAY_LENGTH_BYTES)
        if type(value) is Rows and field.kind == STRUCT:
            return self.write_rows(field, value)
        cdef tuple items = tuple(value)
        self.write_length(field, len(items), ARRAY_LENGTH_BYTES)
        for item in items:
            self.write_value(field, item, False)

    cdef int write_rows(self, FieldLayout array, Rows given) except -1:
        cdef FieldLayout field
        cdef Py_ssize_t column
        cdef tuple row
        cdef list columns = []
        for field in array.nested.fields:
            columns.append((field, given.names.index(field.name) if field.name in given.names else -1))
        self.write_length(array, len(given.rows), ARRAY_LENGTH_BYTES)
        for row in given.rows:
            for field, column in columns:
                self.write_field(field, field.default if column < 0 else row[column])
            if array.nested.is_flexible:
                self.write_varint(0)

    cdef int write_value(self, FieldLayout field, object value, bint is_nullable) except -1:
        share_gil(&self.values_count)
        if field.kind == STRUCT:
            if is_nullable:
                self.write_integer(field, -1 if value is None else 1, 1)
            if value is not None or not is_nullable:
                self.write_struct(field.nested, value)
        elif field.kind == ID:
            self.write_bytes(NULL_UUID if value is None else value.bytes)
        elif field.kind == STRING or field.kind == BYTES:
            if value is None:
                self.write_length(field, -1 if is_nullable else 0, field.width)
            else:
                self.write_with_length(field, value)
        elif value is None:
            self.write_integer(field, -1 if is_nullable else 0, field.width)
        else:
            self.write_integer(field, to_integer(field.kind, value), field.width)

    cdef int write_with_length(self, FieldLayout field, object value) except -1:
        cdef const char* data
        cdef Py_ssize_t length
        if isinstance(value, str):
            data = PyUnicode_AsUTF8AndSize(value, &length)
        else:
            if type(value) is not bytes:
                value = bytes(memoryview(value))
            data, length = <bytes>value, len(<bytes>value)
        self.write_length(field, length, field.width)
        memcpy(self.extend(length), data, length)

    cdef int write_length(self, FieldLayout field, int64_t length, int width) except -1:
        if field.is_compact:
            return self.write_varint(length + 1)
        return self.write_integer(field, length, width)

    cdef int write_integer(self, FieldLayout field, int64_t value, int width) except -1:
        if value >> (8 * width - 1) not in (0, -1):
            raise OverflowError(f"{value} does not fit the {width} bytes of the field {field.name}")
        cdef char* out = self.extend(width)
        cdef int at
        for at in range(width):
            out[at] = <char>(value >> (8 * (width - 1 - at)))

    cdef int write_varint(self, uint64_t value) except -1:
        while value >= 0x80:
            self.extend(1)[0] = <char>(value | 0x80)
            value >>= 7
        self.extend(1)[0] = <char>value

    cdef int write_bytes(self, bytes data) except -1:
        memcpy(self.extend(len(data)), <const char*>data, len(data))

    cdef char* extend(self, Py_ssize_t count) except NULL:
        """Add ``count`` bytes, and return their address."""
        cdef Py_ssize_t capacity
        cdef char* grown
        if self.size + count >= self.capacity:
            capacity = max(256, 2 * (self.size + count))
            grown = <char*>PyMem_Realloc(self.data, capacity)
            if grown == NULL:
                raise MemoryError()
            self.data, self.capacity = grown, capacity
        self.size += count
        return self.data + self.size - count


cdef bytes encode_field(FieldLayout field, object value):
    cdef Writer writer = Writer.__new__(Writer)
    writer.write_field(field, value)
    return writer.to_bytes()


cdef int64_t to_integer(Kind kind, object value) except? -2:
    """Return the signed integer that has the same bytes on the wire as ``value``."""
    cdef double real
    cdef int64_t bits
    if kind == INTEGER:
        return value
    if kind == BOOL:
        return 1 if value else 0
    if kind == UINT16:
        return <short><uint16_t>value
    if kind == FLOAT:
        real = value
        memcpy(&bits, &real, sizeof(bits))
        return bits
    if not value:
        return 0
    return round((value - UNIX_EPOCH if kind == TIMESTAMP else value) / MILLISECOND)
