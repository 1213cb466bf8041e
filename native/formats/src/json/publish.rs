//! Parses the JSON publishes of `/v1`: a batch and an NDJSON line.
//!
//! Results borrow from the body and are checked against `limits`. Unknown and duplicate fields are
//! rejected. `null` means absent, except as the value of `json`. A syntax error takes precedence and
//! fails the whole document. Other errors in a message fail only that message.
//!
//! A message that a read returned can be published again. The fields that the node assigned to it
//! are ignored.

pub mod legacy;
mod replace;
mod single_pass;

use std::borrow::Cow;
use std::fmt;
use std::ops::ControlFlow;

use serde::de::{DeserializeSeed, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;

use super::scan::{Name, Scalar, is_depth_within, pointer};
use super::{base64, strip_bom};
use crate::delay::{self, AT_PREFIX, DELAY_PREFIX};
use crate::limits::{
    BATCH_RECORDS_MAX, CONTENT_TYPE_BYTES_MAX, DELAY_S_MAX, IDEMPOTENCY_KEY_BYTES_MAX, JSON_DEPTH_MAX,
    KEY_BYTES_MAX, PAYLOAD_BYTES_MAX, RECORD_HEADERS_BYTES_MAX, RECORD_HEADERS_COUNT_MAX, TTL_S_MAX,
};
use crate::problem::{Code, Problem};
use crate::replacement::ReplaceOptions;
use crate::time_format::{parse_rfc3339, strip_time_prefix};

/// Headers of a record, in the order sent.
pub type RecordHeaders<'a> = Vec<(Cow<'a, str>, Cow<'a, str>)>;

/// The value of a message, as it was sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Content<'a> {
    /// `payload`: text.
    Text(Cow<'a, str>),
    /// `json`: the value's text, byte for byte.
    Json(&'a str),
    /// `base64`: the bytes.
    Binary(Vec<u8>),
    /// `tombstone`: a null value.
    Tombstone,
}

impl Content<'_> {
    /// The bytes that are stored.
    #[inline]
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        match self {
            Self::Text(text) => text.as_bytes(),
            Self::Json(text) => text.as_bytes(),
            Self::Binary(bytes) => bytes,
            Self::Tombstone => &[],
        }
    }
}

/// One message of a batch or line of NDJSON.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Item<'a> {
    /// The value.
    pub content: Content<'a>,
    /// Key, at most `KEY_BYTES_MAX` bytes.
    pub key: Option<Cow<'a, str>>,
    /// Headers, within the count and size limits, followed by the one for `delay_s` or `at`.
    pub headers: RecordHeaders<'a>,
    /// The TTL in seconds, at most `TTL_S_MAX`. 0 means the topic's default.
    pub ttl_s: Option<u64>,
    /// 1 to `IDEMPOTENCY_KEY_BYTES_MAX` bytes.
    pub idempotency_key: Option<Cow<'a, str>>,
    /// The media type of the value: 1 to `CONTENT_TYPE_BYTES_MAX` bytes of printable ASCII.
    pub content_type: Option<Cow<'a, str>>,
}

/// Parses one message: an NDJSON line or an element of `messages`.
///
/// `strict` rejects unknown and duplicate fields. Pointers are relative to the message (`/ttl_s`).
///
/// # Errors
/// `BadJson` for invalid syntax or UTF-8. `InvalidMember`, `MissingMember` or `TooLarge` for the
/// first invalid field.
pub fn parse_item(bytes: &[u8], strict: bool) -> Result<Item<'_>, Problem> {
    item(utf8(bytes)?, strict)
}

/// Returns a message whose value is the JSON document `bytes`.
///
/// # Errors
/// `BadJson` for invalid syntax or UTF-8, `TooLarge`, or `InvalidMember` if it is nested too deeply.
pub fn parse_value(bytes: &[u8]) -> Result<Item<'_>, Problem> {
    let json = utf8(bytes)?;
    serde_json::from_str::<IgnoredAny>(json).map_err(|error| syntax(&error))?;
    Ok(Item {
        content: Content::Json(json_within("json", json).map_err(|problem| problem.at(String::new()))?),
        key: None,
        headers: Vec::new(),
        ttl_s: None,
        idempotency_key: None,
        content_type: None,
    })
}

/// Calls `f` for each message of `{"messages":[…]}` until it breaks. Returns the total message
/// count.
///
/// The document's syntax is checked first, so `f` is never called if this returns an error.
/// Pointers are absolute (`/messages/3/ttl_s`).
///
/// # Errors
/// `BadJson`; `InvalidMember` for an unknown field or if `messages` is not an array;
/// `MissingMember` if it is absent; `TooLarge` above `BATCH_RECORDS_MAX`.
pub fn for_each_message<'a, F>(body: &'a [u8], mut f: F) -> Result<usize, Problem>
where
    F: FnMut(usize, Result<Item<'a>, Problem>) -> ControlFlow<()>,
{
    let text = utf8(strip_bom(body))?;
    if let Some(items) = single_pass::parse_valid_batch(text) {
        let count = items.len();
        let _ = items.into_iter().enumerate().try_for_each(|(index, item)| f(index, Ok(item)));
        return Ok(count);
    }
    let messages = messages(text)?;
    for (index, message) in messages.iter().enumerate() {
        if f(index, parse_message(index, message)).is_break() {
            break;
        }
    }
    Ok(messages.len())
}

/// Returns the raw JSON of each message. Fails like [`for_each_message`].
pub fn message_texts(body: &[u8]) -> Result<Vec<&str>, Problem> {
    messages(utf8(strip_bom(body))?)
}

/// Parses element `index` of [`message_texts`]. Error pointers are absolute.
pub fn parse_message(index: usize, text: &str) -> Result<Item<'_>, Problem> {
    item(text, true).map_err(|problem| in_message(index, problem))
}

/// Like [`parse_message`], for a message that may also have the fields `names`.
///
/// Calls `on_field` with the position in `names` and the value of each. The outer error is a syntax error.
pub(super) fn parse_extended_message<'a>(
    index: usize,
    text: &'a str,
    names: &[&str],
    on_field: impl FnMut(usize, Scalar<'a>),
) -> Result<Result<Item<'a>, Problem>, Problem> {
    let mut extended = ExtendedMessage { message: Message::new(true), names, on_field };
    object(text, &mut extended).map_err(|error| in_message(index, syntax(&error)))?;
    Ok(extended.message.finish().map_err(|problem| in_message(index, problem)))
}

fn in_message(index: usize, problem: Problem) -> Problem {
    let location = format!("/messages/{index}{}", problem.location);
    problem.at(location)
}

fn utf8(bytes: &[u8]) -> Result<&str, Problem> {
    std::str::from_utf8(bytes).map_err(|error| {
        let detail = match bytes {
            [0xff, 0xfe, ..] | [0xfe, 0xff, ..] => "the body is UTF-16; save it as UTF-8".to_owned(),
            _ => format!("not UTF-8 at byte {}", error.valid_up_to()),
        };
        Problem::new(Code::BadJson, detail)
    })
}

fn syntax(error: &serde_json::Error) -> Problem {
    Problem::new(Code::BadJson, format!("malformed JSON: {error}"))
}

fn invalid(name: &str, detail: impl Into<String>) -> Problem {
    Problem::new(Code::InvalidMember, detail).at(pointer(name))
}

/// Visits the fields of an object. Validation errors are stored instead of returned, so that the
/// remaining syntax is still checked.
trait Members<'a> {
    fn member<A: MapAccess<'a>>(&mut self, name: &str, members: &mut A) -> Result<(), A::Error>;
}

/// Passes each field of an object to its [`Members`].
struct Walk<'m, M>(&'m mut M);

impl<'de, M: Members<'de>> DeserializeSeed<'de> for Walk<'_, M> {
    type Value = ();

    fn deserialize<D: serde::Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_map(self)
    }
}

impl<'de, M: Members<'de>> Visitor<'de> for Walk<'_, M> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        while let Some(Name(name)) = map.next_key()? {
            self.0.member(&name, &mut map)?;
        }
        Ok(())
    }
}

/// Parses a document that is one object, passing each field to `members`.
fn object<'a, M: Members<'a>>(text: &'a str, members: &mut M) -> Result<(), serde_json::Error> {
    let mut document = serde_json::Deserializer::from_str(text);
    Walk(members).deserialize(&mut document)?;
    document.end()
}

// One message of /v1.

/// The fields of a message parsed so far.
#[derive(Default)]
struct Message<'a> {
    strict: bool,
    seen: u16,
    /// One bit for each of `ASSIGNED_MEMBERS` that was present.
    assigned: u16,
    has_empty_payload: bool,
    fault: Option<Problem>,
    /// One bit for each of `payload`, `json`, `base64` and `tombstone` that was present.
    contents: u8,
    content: Option<Content<'a>>,
    key: Option<Cow<'a, str>>,
    headers: RecordHeaders<'a>,
    ttl_s: Option<u64>,
    idempotency_key: Option<Cow<'a, str>>,
    content_type: Option<Cow<'a, str>>,
    /// The record header that stores `delay_s` or `at`.
    delay: Option<(&'static str, Cow<'a, str>)>,
    /// Boxed, because few messages have any.
    replace: Option<Box<ReplaceOptions>>,
}

fn item(text: &str, strict: bool) -> Result<Item<'_>, Problem> {
    let mut message = Message::new(strict);
    object(text, &mut message).map_err(|error| syntax(&error))?;
    message.finish()
}

#[cold]
fn add_delay(headers: &mut RecordHeaders<'_>, prefix: &str, text: &str) {
    headers.extend(delay::header_value(prefix, text).map(|value| ("".into(), value.into())));
}

pub(super) const MESSAGE_MEMBERS: [&str; 14] = [
    "payload",
    "json",
    "base64",
    "key",
    "headers",
    "ttl_s",
    "idempotency_key",
    "delay_s",
    "at",
    "tombstone",
    "content_type",
    "on_duplicate",
    "max_delay_s",
    "request_id",
];

/// The fields that a node adds to a message that it returns.
const ASSIGNED_MEMBERS: [&str; 15] = [
    "id",
    "partition",
    "offset",
    "timestamp",
    "topic",
    "attempt",
    "lease_until",
    "ack_id",
    "expires",
    "original_idempotency_key",
    "original_idempotency_key_base64",
    "job_id",
    "redelivered",
    "confirm_start",
    "reply_in_ack",
];
/// The bits of the first four, which every returned message has.
const ALWAYS_ASSIGNED: u16 = 0b1111;

fn unknown_member(name: &str) -> Problem {
    invalid(name, format!("unknown member {}", Scalar::Text(Cow::Borrowed(name)).describe()))
}

impl<'a> Message<'a> {
    #[inline]
    fn new(strict: bool) -> Self {
        Self { strict, ..Self::default() }
    }

    /// Checks the fields together, after the last one.
    #[inline]
    fn finish(mut self) -> Result<Item<'a>, Problem> {
        if self.assigned != 0 {
            self.check_republished();
        }
        if let Some(problem) = self.fault {
            return Err(problem);
        }
        let content = match (self.contents.count_ones(), self.content) {
            (1, Some(content)) => content,
            (0, _) => {
                return Err(Problem::new(
                    Code::MissingMember,
                    "one of payload, json and base64 is needed, none was given",
                ));
            }
            _ if self.contents & 8 != 0 => {
                return Err(invalid("tombstone", "a tombstone has no payload, json or base64"));
            }
            (count, _) => {
                let detail = format!("one of payload, json and base64 is needed, {count} were given");
                return Err(Problem::new(Code::InvalidMember, detail));
            }
        };
        if let Some((prefix, text)) = self.delay {
            add_delay(&mut self.headers, prefix, &text);
        }
        if let Some(options) = self.replace {
            replace::add_marker(&mut self.headers, *options, self.idempotency_key.is_some())?;
        }
        Ok(Item {
            content,
            key: self.key,
            headers: self.headers,
            ttl_s: self.ttl_s,
            idempotency_key: self.idempotency_key,
            content_type: self.content_type,
        })
    }

    /// Returns the value, or records the error if it is the first.
    fn take<T>(&mut self, result: Result<T, Problem>) -> Option<T> {
        match result {
            Ok(value) => Some(value),
            Err(problem) => {
                self.fault.get_or_insert(problem);
                None
            }
        }
    }

    fn note(&mut self, name: &str) {
        let bit = MESSAGE_MEMBERS.iter().position(|member| *member == name);
        let problem = match bit {
            None => return self.note_unknown(name),
            Some(bit) if self.seen & 1 << bit != 0 => {
                invalid(name, format!("member {name} given more than once"))
            }
            Some(bit) => {
                self.seen |= 1 << bit;
                return;
            }
        };
        if self.strict {
            self.fault.get_or_insert(problem);
        }
    }

    #[cold]
    fn note_unknown(&mut self, name: &str) {
        if let Some(bit) = ASSIGNED_MEMBERS.iter().position(|member| *member == name) {
            self.assigned |= 1 << bit;
        } else if self.strict && self.fault.is_none() {
            self.fault = Some(if matches!(name, "key_base64" | "header_list") {
                invalid(name, format!("{name} needs a binary batch; use sprawlctl pub --ndjson"))
            } else {
                unknown_member(name)
            });
        }
    }

    /// Accepts assigned fields only in a message that a read returned. Elsewhere, an `id` or a
    /// `partition` is meant to have an effect and must not be dropped silently.
    #[cold]
    fn check_republished(&mut self) {
        if self.assigned & ALWAYS_ASSIGNED != ALWAYS_ASSIGNED {
            if self.strict {
                let name = ASSIGNED_MEMBERS[self.assigned.trailing_zeros() as usize];
                self.fault.get_or_insert_with(|| unknown_member(name));
            }
        } else if self.has_empty_payload && self.contents == 1 | 8 {
            // Reads add an empty payload to a tombstone.
            (self.contents, self.content) = (8, Some(Content::Tombstone));
        }
    }

    #[cold]
    fn set_content_type(&mut self, name: &str, value: Scalar<'a>) {
        let media_type = text(name, value).and_then(|text| bounded(name, text, 1, CONTENT_TYPE_BYTES_MAX));
        let media_type = media_type.and_then(|media_type| match media_type {
            Some(text) if !text.bytes().all(|byte| matches!(byte, b' '..=b'~')) => {
                Err(invalid(name, format!("{name} must be printable ASCII")))
            }
            valid => Ok(valid),
        });
        self.content_type = self.take(media_type).flatten();
    }

    #[cold]
    fn set_delay(&mut self, name: &str, value: Scalar<'a>) {
        let delay = match (name, value) {
            (_, Scalar::Null) => return,
            _ if self.delay.is_some() => Err("give either delay_s or at, not both".to_owned()),
            ("at", Scalar::Text(text)) if parse_rfc3339(strip_time_prefix(&text).trim_ascii()).is_some() => {
                Ok((AT_PREFIX, strip_time_prefix(&text).to_owned().into()))
            }
            ("at", other) => {
                Err(format!("at must be an RFC 3339 time with a zone, not {}", other.describe()))
            }
            (_, Scalar::Natural(seconds @ ..=DELAY_S_MAX)) => Ok((DELAY_PREFIX, seconds.to_string().into())),
            (_, Scalar::Number(seconds)) if seconds >= 0.0 && seconds.ceil() as u64 <= DELAY_S_MAX => {
                Ok((DELAY_PREFIX, seconds.to_string().into()))
            }
            (_, other) => {
                Err(format!("delay_s must be a number from 0 to {DELAY_S_MAX}, not {}", other.describe()))
            }
        };
        self.delay = self.take(delay.map_err(|detail| invalid(name, detail)));
    }

    fn set_content(&mut self, content: Result<Option<Content<'a>>, Problem>) {
        if let Some(Some(content)) = self.take(content) {
            self.contents |= match content {
                Content::Text(_) => 1,
                Content::Json(_) => 2,
                Content::Binary(_) => 4,
                Content::Tombstone => 8,
            };
            self.content = Some(content);
        }
    }
}

impl<'a> Members<'a> for Message<'a> {
    fn member<A: MapAccess<'a>>(&mut self, name: &str, members: &mut A) -> Result<(), A::Error> {
        self.note(name);
        match name {
            "payload" => {
                let content = text(name, members.next_value()?).and_then(|payload| match payload {
                    Some(payload) => {
                        self.has_empty_payload = payload.is_empty();
                        payload_within(name, payload.len()).map(|()| Some(Content::Text(payload)))
                    }
                    None => Ok(None),
                });
                self.set_content(content);
            }
            "json" => {
                let content = json_within(name, members.next_value::<&'a RawValue>()?.get());
                self.set_content(content.map(|json| Some(Content::Json(json))));
            }
            "base64" => {
                let content =
                    text(name, members.next_value()?).and_then(|text| binary(name, text.as_deref()));
                self.set_content(content);
            }
            "key" => {
                let key =
                    text(name, members.next_value()?).and_then(|key| bounded(name, key, 0, KEY_BYTES_MAX));
                self.key = self.take(key).flatten();
            }
            "headers" => {
                let headers = members.next_value_seed(HeadersSeed { strict: self.strict })?;
                self.headers = self.take(headers).unwrap_or_default();
            }
            "ttl_s" => {
                let ttl_s = ttl(name, &members.next_value()?);
                self.ttl_s = self.take(ttl_s).flatten();
            }
            "idempotency_key" => {
                let key = text(name, members.next_value()?)
                    .and_then(|key| bounded(name, key, 1, IDEMPOTENCY_KEY_BYTES_MAX));
                self.idempotency_key = self.take(key).flatten();
            }
            "tombstone" => self.set_content(match members.next_value()? {
                Scalar::Other("true") => Ok(Some(Content::Tombstone)),
                Scalar::Other("false") | Scalar::Null => Ok(None),
                other => {
                    Err(invalid(name, format!("tombstone must be true or false, not {}", other.describe())))
                }
            }),
            "content_type" => self.set_content_type(name, members.next_value()?),
            "delay_s" | "at" => self.set_delay(name, members.next_value()?),
            "on_duplicate" | "max_delay_s" | "request_id" => {
                self.set_replace_option(name, &members.next_value()?);
            }
            _ => {
                members.next_value::<IgnoredAny>()?;
            }
        }
        Ok(())
    }
}

struct ExtendedMessage<'a, 'n, F> {
    message: Message<'a>,
    names: &'n [&'n str],
    on_field: F,
}

impl<'a, F: FnMut(usize, Scalar<'a>)> Members<'a> for ExtendedMessage<'a, '_, F> {
    fn member<A: MapAccess<'a>>(&mut self, name: &str, members: &mut A) -> Result<(), A::Error> {
        match self.names.iter().position(|field| *field == name) {
            Some(number) => members.next_value().map(|value| (self.on_field)(number, value)),
            None => self.message.member(name, members),
        }
    }
}

fn text<'a>(name: &str, value: Scalar<'a>) -> Result<Option<Cow<'a, str>>, Problem> {
    match value {
        Scalar::Text(text) => Ok(Some(text)),
        Scalar::Null => Ok(None),
        other => Err(invalid(name, format!("{name} must be a string, not {}", other.describe()))),
    }
}

fn bounded<'a>(
    name: &str,
    text: Option<Cow<'a, str>>,
    bytes_min: usize,
    bytes_max: usize,
) -> Result<Option<Cow<'a, str>>, Problem> {
    match &text {
        Some(text) if text.len() < bytes_min || text.len() > bytes_max => Err(invalid(
            name,
            format!("{name} of {} bytes is outside its bounds of {bytes_min} to {bytes_max}", text.len()),
        )),
        _ => Ok(text),
    }
}

fn ttl(name: &str, value: &Scalar<'_>) -> Result<Option<u64>, Problem> {
    match *value {
        Scalar::Null => Ok(None),
        Scalar::Natural(ttl_s) if ttl_s <= TTL_S_MAX => Ok(Some(ttl_s)),
        Scalar::Natural(ttl_s) => {
            Err(invalid(name, format!("{name} of {ttl_s} exceeds ttl_s_max {TTL_S_MAX}")))
        }
        // Spreadsheets and data frames write 3600 as 3600.0.
        Scalar::Number(ttl_s) if ttl_s >= 0.0 && ttl_s.fract() == 0.0 && ttl_s as u64 <= TTL_S_MAX => {
            Ok(Some(ttl_s as u64))
        }
        ref other => {
            let detail = format!(
                "{name} must be a whole number of seconds from 0 to {TTL_S_MAX}, not {}",
                other.describe()
            );
            Err(invalid(name, detail))
        }
    }
}

fn payload_within(name: &str, bytes: usize) -> Result<(), Problem> {
    if bytes > PAYLOAD_BYTES_MAX {
        let detail = format!("payload of {bytes} bytes exceeds payload_bytes_max {PAYLOAD_BYTES_MAX}");
        return Err(Problem::new(Code::TooLarge, detail).at(pointer(name)));
    }
    Ok(())
}

fn json_within<'a>(name: &str, json: &'a str) -> Result<&'a str, Problem> {
    payload_within(name, json.len())?;
    if !is_depth_within(json, JSON_DEPTH_MAX) {
        return Err(invalid(name, format!("{name} is nested deeper than json_depth_max {JSON_DEPTH_MAX}")));
    }
    Ok(json)
}

fn binary<'a>(name: &str, text: Option<&str>) -> Result<Option<Content<'a>>, Problem> {
    let Some(text) = text else { return Ok(None) };
    // Padding can make the decoded size up to two bytes smaller than the estimate.
    payload_within(name, base64::decoded_bytes_max(text).saturating_sub(2))?;
    let bytes = base64::decode(text)
        .ok_or_else(|| invalid(name, format!("{name} is not padded base64 of the standard alphabet")))?;
    payload_within(name, bytes.len())?;
    Ok(Some(Content::Binary(bytes)))
}

/// Generates visitor methods that reject scalars where an array or object is required.
macro_rules! reject_scalars {
    ($problem:path) => {
        fn visit_str<E>(self, _: &str) -> Result<Self::Value, E> {
            Ok(Err($problem("a string")))
        }

        fn visit_u64<E>(self, _: u64) -> Result<Self::Value, E> {
            Ok(Err($problem("a number")))
        }

        fn visit_i64<E>(self, _: i64) -> Result<Self::Value, E> {
            Ok(Err($problem("a number")))
        }

        fn visit_f64<E>(self, _: f64) -> Result<Self::Value, E> {
            Ok(Err($problem("a number")))
        }

        fn visit_bool<E>(self, _: bool) -> Result<Self::Value, E> {
            Ok(Err($problem("a boolean")))
        }
    };
}

/// Reads an object of strings into record headers.
struct HeadersSeed {
    strict: bool,
}

impl<'de> DeserializeSeed<'de> for HeadersSeed {
    type Value = Result<RecordHeaders<'de>, Problem>;

    fn deserialize<D: serde::Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for HeadersSeed {
    type Value = Result<RecordHeaders<'de>, Problem>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object of strings")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<Self::Value, A::Error> {
        let mut headers = RecordHeaders::new();
        let mut bytes = 0;
        let mut fault = None;
        while let Some((Name(name), value)) = members.next_entry::<Name<'de>, Scalar<'de>>()? {
            if fault.is_some() {
                continue;
            }
            match record_header(&name, value, &headers, &mut bytes, self.strict) {
                Ok(Some(value)) => match headers.iter_mut().find(|(other, _)| *other == name) {
                    Some(header) => header.1 = value,
                    None => headers.push((name, value)),
                },
                Ok(None) => {}
                Err(problem) => fault = Some(problem),
            }
        }
        Ok(match fault {
            None => Ok(headers),
            Some(problem) => {
                let location = format!("/headers{}", problem.location);
                Err(problem.at(location))
            }
        })
    }

    fn visit_unit<E>(self) -> Result<Self::Value, E> {
        Ok(Ok(RecordHeaders::new()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut values: A) -> Result<Self::Value, A::Error> {
        while values.next_element::<IgnoredAny>()?.is_some() {}
        Ok(Err(not_an_object("an array")))
    }

    reject_scalars!(not_an_object);
}

fn not_an_object(kind: &str) -> Problem {
    invalid("headers", format!("headers must be an object of strings, not {kind}"))
}

/// Validates one header against the limits. Error pointers are relative to `/headers`.
fn record_header<'a>(
    name: &str,
    value: Scalar<'a>,
    headers: &RecordHeaders<'a>,
    bytes: &mut usize,
    strict: bool,
) -> Result<Option<Cow<'a, str>>, Problem> {
    let Some(value) = text(name, value)? else { return Ok(None) };
    if name.is_empty() || name.chars().any(char::is_control) {
        return Err(invalid(name, "a header name is empty or contains a control character"));
    }
    if strict && headers.iter().any(|(other, _)| other == name) {
        return Err(invalid(name, "header given more than once"));
    }
    if headers.len() == RECORD_HEADERS_COUNT_MAX {
        let detail = format!("more headers than record_headers_count_max {RECORD_HEADERS_COUNT_MAX}");
        return Err(Problem::new(Code::InvalidMember, detail));
    }
    *bytes += name.len() + value.len();
    if *bytes > RECORD_HEADERS_BYTES_MAX {
        let detail =
            format!("headers of {bytes} bytes exceed record_headers_bytes_max {RECORD_HEADERS_BYTES_MAX}");
        return Err(Problem::new(Code::InvalidMember, detail));
    }
    Ok(Some(value))
}

// The document around a batch.

/// The fields of `{"messages":[…]}` parsed so far.
#[derive(Default)]
struct Batch<'a> {
    fault: Option<Problem>,
    messages: Option<Vec<&'a str>>,
}

/// Returns the raw JSON of each message. Checks the syntax, except for surrogates in strings.
fn messages(body: &str) -> Result<Vec<&str>, Problem> {
    let mut batch = Batch::default();
    object(body, &mut batch).map_err(|error| syntax(&error))?;
    match batch {
        Batch { fault: Some(problem), .. } => Err(problem),
        Batch { messages: Some(messages), .. } => Ok(messages),
        Batch { messages: None, .. } => {
            Err(Problem::new(Code::MissingMember, "member messages is missing").at("/messages"))
        }
    }
}

impl<'a> Members<'a> for Batch<'a> {
    fn member<A: MapAccess<'a>>(&mut self, name: &str, members: &mut A) -> Result<(), A::Error> {
        let fault = if name != "messages" {
            members.next_value::<IgnoredAny>()?;
            unknown_member(name)
        } else if self.messages.is_some() {
            members.next_value::<IgnoredAny>()?;
            invalid(name, "member messages given more than once")
        } else {
            match members.next_value_seed(MessagesSeed)? {
                Ok(messages) => {
                    self.messages = Some(messages);
                    return Ok(());
                }
                Err(problem) => problem,
            }
        };
        self.fault.get_or_insert(fault);
        Ok(())
    }
}

/// Reads an array into the texts of its elements, at most `BATCH_RECORDS_MAX` of them.
#[derive(Default)]
struct MessagesSeed;

impl<'de> DeserializeSeed<'de> for MessagesSeed {
    type Value = Result<Vec<&'de str>, Problem>;

    fn deserialize<D: serde::Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for MessagesSeed {
    type Value = Result<Vec<&'de str>, Problem>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an array of objects")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut values: A) -> Result<Self::Value, A::Error> {
        let mut messages = Vec::new();
        while let Some(message) = values.next_element::<&'de RawValue>()? {
            if messages.len() == BATCH_RECORDS_MAX {
                while values.next_element::<IgnoredAny>()?.is_some() {}
                let detail = format!("more messages than batch_records_max {BATCH_RECORDS_MAX}");
                return Ok(Err(Problem::new(Code::TooLarge, detail).at("/messages")));
            }
            messages.push(message.get());
        }
        Ok(Ok(messages))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<Self::Value, A::Error> {
        while members.next_entry::<IgnoredAny, IgnoredAny>()?.is_some() {}
        Ok(Err(not_an_array("an object")))
    }

    fn visit_unit<E>(self) -> Result<Self::Value, E> {
        Ok(Err(not_an_array("null")))
    }

    reject_scalars!(not_an_array);
}

fn not_an_array(kind: &str) -> Problem {
    invalid("messages", format!("messages must be an array of objects, not {kind}"))
}
