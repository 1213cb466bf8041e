//! The primitive types of Kafka's fixed-width (non-flexible) message versions.

use crate::limits::KAFKA_REQUEST_ITEMS_MAX;

/// The reason why a request cannot be parsed.
pub(super) type Malformed = &'static str;

const TRUNCATED: Malformed = "a field extends beyond the end of the request";

/// A topic name and one item for each of its partitions.
pub(super) type Topic<T> = (Box<str>, Vec<T>);

/// Reads the fields of one request.
pub(super) struct Decoder<'a> {
    rest: &'a [u8],
    items_left: usize,
}

impl<'a> Decoder<'a> {
    pub fn new(request: &'a [u8]) -> Self {
        Self { rest: request, items_left: KAFKA_REQUEST_ITEMS_MAX }
    }

    pub fn take(&mut self, count: usize) -> Result<&'a [u8], Malformed> {
        let (taken, rest) = self.rest.split_at_checked(count).ok_or(TRUNCATED)?;
        self.rest = rest;
        Ok(taken)
    }

    fn fixed<const N: usize>(&mut self) -> Result<[u8; N], Malformed> {
        self.take(N)?.try_into().map_err(|_| TRUNCATED)
    }

    pub fn i16(&mut self) -> Result<i16, Malformed> {
        self.fixed().map(i16::from_be_bytes)
    }

    pub fn i32(&mut self) -> Result<i32, Malformed> {
        self.fixed().map(i32::from_be_bytes)
    }

    pub fn i64(&mut self) -> Result<i64, Malformed> {
        self.fixed().map(i64::from_be_bytes)
    }

    /// Reads a size limit. A negative one counts as 0.
    pub fn size(&mut self) -> Result<usize, Malformed> {
        Ok(usize::try_from(self.i32()?).unwrap_or(0))
    }

    fn nullable(&mut self, length: i32) -> Result<&'a [u8], Malformed> {
        if length == -1 {
            return Ok(&[]);
        }
        self.take(usize::try_from(length).map_err(|_| "a length is negative")?)
    }

    /// Reads a string without validating it. Null is returned as empty.
    pub fn string(&mut self) -> Result<&'a [u8], Malformed> {
        let length = self.i16()?;
        self.nullable(length.into())
    }

    /// Reads a byte array. Null is returned as empty.
    pub fn bytes(&mut self) -> Result<&'a [u8], Malformed> {
        let length = self.i32()?;
        self.nullable(length)
    }

    /// Reads an array. It grows as items are parsed, so the declared count allocates nothing.
    fn array<T>(&mut self, item: impl Fn(&mut Self) -> Result<T, Malformed>) -> Result<Vec<T>, Malformed> {
        let count = usize::try_from(self.i32()?).map_err(|_| "an array length is negative")?;
        let left = self.items_left.checked_sub(count);
        self.items_left =
            left.ok_or("the number of topics and partitions exceeds kafka_request_items_max")?;
        let mut items = Vec::new();
        for _ in 0..count {
            items.push(item(self)?);
        }
        Ok(items)
    }

    /// Reads an array of topics, each with an array of partitions.
    pub fn topics<T>(
        &mut self,
        partition: impl Fn(&mut Self) -> Result<T, Malformed>,
    ) -> Result<Vec<Topic<T>>, Malformed> {
        self.array(|fields| {
            let name = std::str::from_utf8(fields.string()?).map_err(|_| "a topic name is not UTF-8")?;
            Ok((name.into(), fields.array(&partition)?))
        })
    }
}

/// Appends the fields of a response.
pub(super) trait Encode {
    fn put_i16(&mut self, value: i16);
    fn put_i32(&mut self, value: i32);
    fn put_i64(&mut self, value: i64);
    fn put_string(&mut self, value: &str);
    /// Reserves a 32-bit length prefix and returns its position.
    fn begin_sized(&mut self) -> usize;
    /// Sets the prefix at `at` to the number of bytes that follow it.
    fn end_sized(&mut self, at: usize);
}

impl Encode for Vec<u8> {
    fn put_i16(&mut self, value: i16) {
        self.extend_from_slice(&value.to_be_bytes());
    }

    fn put_i32(&mut self, value: i32) {
        self.extend_from_slice(&value.to_be_bytes());
    }

    fn put_i64(&mut self, value: i64) {
        self.extend_from_slice(&value.to_be_bytes());
    }

    fn put_string(&mut self, value: &str) {
        self.put_i16(value.len() as i16);
        self.extend_from_slice(value.as_bytes());
    }

    fn begin_sized(&mut self) -> usize {
        self.put_i32(0);
        self.len() - 4
    }

    fn end_sized(&mut self, at: usize) {
        let length = (self.len() - at - 4) as i32;
        self[at..at + 4].copy_from_slice(&length.to_be_bytes());
    }
}
