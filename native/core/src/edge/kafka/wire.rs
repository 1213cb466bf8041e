//! The primitive types of Kafka messages, in the fixed-width and the flexible encoding.

use crate::limits::KAFKA_REQUEST_ITEMS_MAX;
use xxhash_rust::xxh3::xxh3_128;

/// The reason why a request cannot be parsed.
pub(super) type Malformed = &'static str;

const TRUNCATED: Malformed = "a field extends beyond the end of the request";
pub(super) const TOO_MANY_ITEMS: Malformed =
    "the number of topics and partitions exceeds kafka_request_items_max";
const STRING_TOO_LONG: Malformed = "a string is longer than 32,767 bytes";
/// The first version of Produce and Fetch that identifies topics by UUID.
const TOPIC_IDS_VERSION: i16 = 13;
/// The upper half of a topic's UUID. The lower half is its id (`sprawl/kafka/topic_ids.py`).
const UUID_PREFIX: u64 = u64::from_be_bytes(*b"Sprawl\x80\x00");

/// The encoding of one request and its response.
#[derive(Clone, Copy, Default)]
pub(super) struct Format {
    pub version: i16,
    /// Whether lengths are varints and structs end with tagged fields.
    pub is_flexible: bool,
}

impl Format {
    pub fn has_topic_ids(self) -> bool {
        self.version >= TOPIC_IDS_VERSION
    }
}

pub(super) fn topic_uuid(topic_id: u64) -> u128 {
    (u128::from(UUID_PREFIX) << 64) | u128::from(topic_id)
}

/// A topic as a request identifies it.
#[derive(Clone, Default)]
pub(super) struct TopicRef {
    /// Empty for a UUID that has not been resolved.
    pub name: Box<str>,
    pub uuid: Option<u128>,
}

impl TopicRef {
    /// Returns the topic id in the UUID, if Sprawl issued it.
    pub fn id(&self) -> Option<u64> {
        self.uuid.filter(|uuid| (uuid >> 64) as u64 == UUID_PREFIX).map(|uuid| uuid as u64)
    }

    pub fn is_unresolved(&self) -> bool {
        self.uuid.is_some() && self.name.is_empty()
    }

    /// Returns a key that is the same before and after the UUID is resolved.
    pub fn key(&self) -> u128 {
        self.uuid.unwrap_or_else(|| xxh3_128(self.name.as_bytes()))
    }
}

/// A topic and one item for each of its partitions.
pub(super) type Topic<T> = (TopicRef, Vec<T>);

/// Reads the fields of one request.
pub(super) struct Decoder<'a> {
    rest: &'a [u8],
    items_left: usize,
    pub format: Format,
    /// The bytes that a truncated field lacks, after reading it has failed.
    pub missing: usize,
}

impl<'a> Decoder<'a> {
    pub fn new(request: &'a [u8]) -> Self {
        Self { rest: request, items_left: KAFKA_REQUEST_ITEMS_MAX, format: Format::default(), missing: 0 }
    }

    pub fn remaining(&self) -> usize {
        self.rest.len()
    }

    /// Reads the end of the request header, which follows the client id.
    pub fn begin_body(&mut self, version: i16, first_flexible: i16) -> Result<(), Malformed> {
        self.format = Format { version, is_flexible: version >= first_flexible };
        self.end_struct()
    }

    pub fn take(&mut self, count: usize) -> Result<&'a [u8], Malformed> {
        let Some((taken, rest)) = self.rest.split_at_checked(count) else {
            self.missing = count - self.rest.len();
            return Err(TRUNCATED);
        };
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

    fn varint(&mut self) -> Result<i64, Malformed> {
        let mut value = 0;
        for shift in [0, 7, 14, 21, 28] {
            let [byte] = self.fixed()?;
            value |= i64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Ok(value);
            }
        }
        Err("a varint is longer than 5 bytes")
    }

    /// Reads a size limit. A negative one counts as 0.
    pub fn size(&mut self) -> Result<usize, Malformed> {
        Ok(usize::try_from(self.i32()?).unwrap_or(0))
    }

    /// Reads the length of an array or a byte array, which is -1 for null.
    pub fn length(&mut self) -> Result<i64, Malformed> {
        Ok(if self.format.is_flexible { self.varint()? - 1 } else { self.i32()?.into() })
    }

    pub fn nullable(&mut self, length: i64) -> Result<&'a [u8], Malformed> {
        if length == -1 {
            return Ok(&[]);
        }
        self.take(usize::try_from(length).map_err(|_| "a length is negative")?)
    }

    /// Reads a string without validating it. Null is returned as empty.
    pub fn string(&mut self) -> Result<&'a [u8], Malformed> {
        let length = if self.format.is_flexible { self.varint()? - 1 } else { self.i16()?.into() };
        if length > i16::MAX.into() {
            return Err(STRING_TOO_LONG);
        }
        self.nullable(length)
    }

    /// Reads a byte array. Null is returned as empty.
    pub fn bytes(&mut self) -> Result<&'a [u8], Malformed> {
        let length = self.length()?;
        self.nullable(length)
    }

    fn charge_items(&mut self, count: i64) -> Result<usize, Malformed> {
        let count = usize::try_from(count).map_err(|_| "an array length is negative")?;
        let left = self.items_left.checked_sub(count);
        self.items_left = left.ok_or(TOO_MANY_ITEMS)?;
        Ok(count)
    }

    /// Skips the tagged fields at the end of a struct.
    pub fn end_struct(&mut self) -> Result<(), Malformed> {
        let count = if self.format.is_flexible { self.varint()? } else { return Ok(()) };
        for _ in 0..self.charge_items(count)? {
            self.varint()?; // tag
            let length = self.varint()?;
            self.nullable(length)?;
        }
        Ok(())
    }

    /// Reads the length of an array.
    pub fn count(&mut self) -> Result<usize, Malformed> {
        let count = self.length()?;
        self.charge_items(count)
    }

    /// Reads a topic's name or UUID.
    #[inline]
    pub fn topic(&mut self) -> Result<TopicRef, Malformed> {
        if self.format.has_topic_ids() {
            return Ok(TopicRef { name: Box::default(), uuid: Some(u128::from_be_bytes(self.fixed()?)) });
        }
        let bytes = self.string()?;
        let name = std::str::from_utf8(bytes).map(Box::from).or_else(|_| replace_invalid_utf8(bytes))?;
        Ok(TopicRef { name, uuid: None })
    }

    /// Reads an array. It grows as items are parsed, so the declared count allocates nothing.
    fn array<T>(&mut self, item: impl Fn(&mut Self) -> Result<T, Malformed>) -> Result<Vec<T>, Malformed> {
        let mut items = Vec::new();
        for _ in 0..self.count()? {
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
            let topic = fields.topic()?;
            let partitions = fields.array(&partition)?;
            fields.end_struct()?;
            Ok((topic, partitions))
        })
    }
}

/// Decodes a string as Kafka does. The result must still fit in a response.
#[cold]
fn replace_invalid_utf8(bytes: &[u8]) -> Result<Box<str>, Malformed> {
    let text = String::from_utf8_lossy(bytes);
    i16::try_from(text.len()).map(|_| text.into()).map_err(|_| STRING_TOO_LONG)
}

/// Appends the fields of a response.
pub(super) trait Encode {
    fn put_i16(&mut self, value: i16);
    fn put_i32(&mut self, value: i32);
    fn put_i64(&mut self, value: i64);
    /// Appends the length of an array.
    fn put_length(&mut self, format: Format, length: usize);
    fn put_string(&mut self, format: Format, value: Option<&str>);
    fn put_topic(&mut self, format: Format, topic: &TopicRef);
    /// Ends a struct that has no tagged fields.
    fn end_struct(&mut self, format: Format);
    /// Reserves four bytes for a length and returns their position.
    fn reserve_length(&mut self) -> usize;
    /// Fills in a reserved length. A varint is padded, so that the bytes after it need not move.
    fn set_length(&mut self, format: Format, at: usize, length: usize);
    /// Sets the 32-bit length at `at` to the number of bytes that follow it.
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

    fn put_length(&mut self, format: Format, length: usize) {
        if !format.is_flexible {
            return self.put_i32(length as i32);
        }
        let mut rest = length + 1;
        while rest >= 0x80 {
            self.push(rest as u8 | 0x80);
            rest >>= 7;
        }
        self.push(rest as u8);
    }

    fn put_string(&mut self, format: Format, value: Option<&str>) {
        match (value, format.is_flexible) {
            (None, true) => self.push(0),
            (Some(text), true) => self.put_length(format, text.len()),
            (_, false) => self.put_i16(value.map_or(-1, |text| text.len() as i16)),
        }
        self.extend_from_slice(value.unwrap_or_default().as_bytes());
    }

    fn put_topic(&mut self, format: Format, topic: &TopicRef) {
        match topic.uuid {
            Some(uuid) => self.extend_from_slice(&uuid.to_be_bytes()),
            None => self.put_string(format, Some(&topic.name)),
        }
    }

    fn end_struct(&mut self, format: Format) {
        if format.is_flexible {
            self.push(0);
        }
    }

    fn reserve_length(&mut self) -> usize {
        self.put_i32(0);
        self.len() - 4
    }

    fn set_length(&mut self, format: Format, at: usize, length: usize) {
        let bytes = if format.is_flexible {
            let value = length + 1;
            debug_assert!(value < 1 << 28, "a length fits a varint of four bytes");
            [value as u8 | 0x80, (value >> 7) as u8 | 0x80, (value >> 14) as u8 | 0x80, (value >> 21) as u8]
        } else {
            (length as i32).to_be_bytes()
        };
        self[at..at + 4].copy_from_slice(&bytes);
    }

    fn end_sized(&mut self, at: usize) {
        self.set_length(Format::default(), at, self.len() - at - 4);
    }
}
