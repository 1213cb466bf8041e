//! Parses and checks the fields that several actions share.

use super::error::{Error, ErrorKind, invalid, missing};
use crate::ids::MessageId;
use crate::json::write_string;
use md5::{Digest, Md5};
use serde::de::{IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use std::borrow::Cow;
use std::fmt;
use std::marker::PhantomData;
use xxhash_rust::xxh3::xxh3_128_with_seed;

/// Entries of a batch, messages of a receive, and attributes of a message.
pub(super) const ITEMS_MAX: usize = 10;
pub(super) const VISIBILITY_S_MAX: u32 = 43_200;
const NAME_LENGTH_MAX: usize = 80;
const TOKEN_LENGTH_MAX: usize = 128;

/// A string that is borrowed from the body unless it has escapes.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Eq)]
pub(super) struct Text<'a>(#[serde(borrow)] pub Cow<'a, str>);

impl std::ops::Deref for Text<'_> {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0
    }
}

/// The first `MAX` elements of an array, and the number of all. The others take no memory.
pub(super) struct List<T, const MAX: usize = ITEMS_MAX> {
    pub items: Vec<T>,
    pub count: usize,
}

/// Like [`List`], for the fields of an object.
pub(super) struct Map<'a, T, const MAX: usize = ITEMS_MAX> {
    pub items: Vec<(Text<'a>, T)>,
    pub count: usize,
}

impl<'de, T: Deserialize<'de>, const MAX: usize> Deserialize<'de> for List<T, MAX> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        from.deserialize_seq(Collector::<Self>(PhantomData))
    }
}

impl<'de: 'a, 'a, T: Deserialize<'de>, const MAX: usize> Deserialize<'de> for Map<'a, T, MAX> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        from.deserialize_map(Collector::<Self>(PhantomData))
    }
}

struct Collector<T>(PhantomData<T>);

impl<'de, T: Deserialize<'de>, const MAX: usize> Visitor<'de> for Collector<List<T, MAX>> {
    type Value = List<T, MAX>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an array")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<Self::Value, A::Error> {
        let mut items = Vec::new();
        while items.len() < MAX {
            let Some(item) = elements.next_element()? else { return Ok(List { count: items.len(), items }) };
            items.push(item);
        }
        let mut count = MAX;
        while elements.next_element::<IgnoredAny>()?.is_some() {
            count += 1;
        }
        Ok(List { items, count })
    }
}

impl<'de: 'a, 'a, T: Deserialize<'de>, const MAX: usize> Visitor<'de> for Collector<Map<'a, T, MAX>> {
    type Value = Map<'a, T, MAX>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<Self::Value, A::Error> {
        let mut items = Vec::new();
        while items.len() < MAX {
            let Some(item) = fields.next_entry()? else { return Ok(Map { count: items.len(), items }) };
            items.push(item);
        }
        let mut count = MAX;
        while fields.next_entry::<IgnoredAny, IgnoredAny>()?.is_some() {
            count += 1;
        }
        Ok(Map { items, count })
    }
}

/// The fields of a request that are not those of an entry.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Batch<'a, T> {
    #[serde(borrow)]
    queue_url: Option<Text<'a>>,
    entries: Option<List<T>>,
}

/// The request of a single action, which is also an entry of the action's batch.
pub(super) trait Entry<'a>: Deserialize<'a> {
    fn id(&self) -> Option<&str>;
    fn queue_url(&self) -> Option<&str>;
}

pub(super) fn parse<'a, T: Deserialize<'a>>(body: &'a [u8]) -> Result<T, Error> {
    let malformed =
        |reason: &str| ErrorKind::SerializationException.with(format!("malformed request: {reason}"));
    if !body.trim_ascii_start().starts_with(b"{") {
        return Err(malformed("the body must be a JSON object"));
    }
    // One check of the whole body is faster than the parser's check of each string.
    let text = str::from_utf8(body).map_err(|error| malformed(&error.to_string()))?;
    serde_json::from_str(text).map_err(|error| malformed(excerpt(&error.to_string())))
}

/// Returns the name of the queue and the entries, whose ids are valid and distinct in a batch.
pub(super) fn parse_entries<'a, T: Entry<'a>>(
    body: &'a [u8],
    is_batch: bool,
) -> Result<(String, Vec<T>), Error> {
    if !is_batch {
        let entry: T = parse(body)?;
        return Ok((queue_name(entry.queue_url())?, vec![entry]));
    }
    let batch: Batch<'a, T> = parse(body)?;
    let name = queue_name(batch.queue_url.as_deref())?;
    let Some(List { items, count }) = batch.entries.filter(|list| list.count > 0) else {
        return Err(ErrorKind::EmptyBatchRequest.with("a batch needs at least one entry"));
    };
    if count > ITEMS_MAX {
        let message = format!("the batch has {count} entries, but the limit is {ITEMS_MAX}");
        return Err(ErrorKind::TooManyEntriesInBatchRequest.with(message));
    }
    for (at, entry) in items.iter().enumerate() {
        let id = entry.id().unwrap_or_default();
        if !is_name(id) {
            let message = format!("entry id {:?} must have 1 to 80 letters, digits, - and _", excerpt(id));
            return Err(ErrorKind::InvalidBatchEntryId.with(message));
        }
        if items[..at].iter().any(|earlier| earlier.id() == Some(id)) {
            return Err(ErrorKind::BatchEntryIdsNotDistinct.with(format!("two entries have the id {id}")));
        }
    }
    Ok((name, items))
}

fn is_name(text: &str) -> bool {
    (1..=NAME_LENGTH_MAX).contains(&text.len())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
}

pub(super) fn is_queue_name(name: &str) -> bool {
    is_name(name.trim_suffix(".fifo"))
}

/// Returns the last segment of a queue URL.
pub(super) fn queue_name(url: Option<&str>) -> Result<String, Error> {
    let url = url.ok_or_else(|| missing("QueueUrl"))?;
    let name = url.trim_end_matches('/').rsplit('/').next().unwrap_or_default();
    if is_queue_name(name) { Ok(name.to_owned()) } else { Err(no_queue(name)) }
}

pub(super) fn no_queue(name: &str) -> Error {
    ErrorKind::QueueDoesNotExist.with(format!("queue {:?} does not exist", excerpt(name)))
}

/// Shortens a client's text for an error message.
pub(super) fn excerpt(text: &str) -> &str {
    &text[..text.floor_char_boundary(200)]
}

/// Checks the range of an optional number.
pub(super) fn in_range(
    parameter: &str,
    value: Option<i64>,
    min: u32,
    max: u32,
) -> Result<Option<u32>, Error> {
    let check = |value: i64| {
        let number = u32::try_from(value).ok().filter(|number| (min..=max).contains(number));
        number.ok_or_else(|| invalid(format!("{parameter} must be from {min} to {max}, got {value}")))
    };
    value.map(check).transpose()
}

/// Checks a group id, a deduplication id or the id of a receive attempt.
pub(super) fn token<'t>(parameter: &str, value: Option<&'t str>) -> Result<Option<&'t str>, Error> {
    match value {
        Some(text)
            if !(1..=TOKEN_LENGTH_MAX).contains(&text.len())
                || !text.bytes().all(|it| it.is_ascii_graphic()) =>
        {
            Err(invalid(format!(
                "{parameter} {:?} must have 1 to {TOKEN_LENGTH_MAX} ASCII letters, digits and punctuation marks",
                excerpt(text)
            )))
        }
        _ => Ok(value),
    }
}

/// Rejects the characters that XML does not have, as SQS does.
#[allow(clippy::needless_bitwise_bool)] // a branch would prevent vectorization
pub(super) fn check_characters(kind: ErrorKind, what: &str, text: &str) -> Result<(), Error> {
    let is_invalid =
        |it: &char| matches!(it, '\0'..='\x08' | '\x0b' | '\x0c' | '\x0e'..='\x1f' | '\u{fffe}' | '\u{ffff}');
    if !text.bytes().fold(false, |found, byte| found | (byte < 0x20) | (byte == 0xef)) {
        return Ok(());
    }
    text.chars().find(is_invalid).map_or(Ok(()), |found| {
        let message = format!("{what} contains U+{:04X}, which SQS does not allow", u32::from(found));
        Err(kind.with(message))
    })
}

pub(super) fn write_hex(out: &mut Vec<u8>, bytes: &[u8]) {
    const DIGITS: &[u8; 16] = b"0123456789abcdef";
    out.extend(
        bytes.iter().flat_map(|byte| [DIGITS[usize::from(byte >> 4)], DIGITS[usize::from(byte & 15)]]),
    );
}

/// Appends a number as a version 4 UUID, which loses six of its bits.
pub(super) fn write_uuid(out: &mut Vec<u8>, number: u128) {
    write_exact_uuid(out, (number & !((0xf << 76) | (0b11 << 62))) | (4 << 76) | (0b10 << 62));
}

fn write_exact_uuid(out: &mut Vec<u8>, uuid: u128) {
    let bytes = uuid.to_be_bytes();
    write_hex(out, &bytes[..4]);
    for group in [4..6, 6..8, 8..10, 10..16] {
        out.push(b'-');
        write_hex(out, &bytes[group]);
    }
}

/// The inputs of a `MessageId`.
#[derive(Clone, Copy)]
pub(super) struct SqsId<'a> {
    /// The broker id of the message that was sent.
    pub sent: &'a str,
    /// How often the message was moved back to its queue. As in SQS, each move changes the `MessageId`.
    pub moves: u64,
    /// Whether the `MessageId` encodes the broker id. Otherwise it is a hash, which cannot find the job.
    pub is_reversible: bool,
}

impl SqsId<'_> {
    fn write(self, out: &mut Vec<u8>) {
        let id = self.is_reversible.then(|| MessageId::parse_job_id(self.sent.as_bytes())).flatten();
        match id.and_then(|id| id.to_uuid(self.moves)) {
            Some(uuid) => write_exact_uuid(out, uuid),
            None => write_uuid(out, xxh3_128_with_seed(self.sent.as_bytes(), self.moves)),
        }
    }

    pub fn text(self) -> String {
        let mut text = Vec::with_capacity(36);
        self.write(&mut text);
        String::from_utf8(text).expect("a UUID is ASCII")
    }

    /// Appends the `MessageId` as the first field of an object, without an allocation.
    pub fn write_field(self, out: &mut Vec<u8>) {
        out.extend_from_slice(b"\"MessageId\":\"");
        self.write(out);
        out.push(b'"');
    }
}

/// Formats an offset with a fixed length, so that sequence numbers also sort as text.
pub(super) fn sequence_number(offset: u64) -> String {
    format!("1{offset:019}")
}

/// Appends the name of an object's field, after a comma unless it is the first.
pub(super) fn write_name(out: &mut Vec<u8>, name: &str) {
    if out.last() != Some(&b'{') {
        out.push(b',');
    }
    write_string(out, name);
    out.push(b':');
}

pub(super) fn write_field(out: &mut Vec<u8>, name: &str, value: &str) {
    write_name(out, name);
    write_string(out, value);
}

pub(super) fn write_digest(out: &mut Vec<u8>, name: &str, digest: &[u8]) {
    write_name(out, name);
    out.push(b'"');
    write_hex(out, digest);
    out.push(b'"');
}

pub(super) fn md5(bytes: &[u8]) -> [u8; 16] {
    Md5::digest(bytes).into()
}

/// Starts an element of an array that is an object.
pub(super) fn begin_element(out: &mut Vec<u8>) {
    out.extend_from_slice(if out.last() == Some(&b'}') { b",{" } else { b"{" });
}
