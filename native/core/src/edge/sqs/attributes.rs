//! Stores message attributes as record headers, and computes their digest.
//!
//! An attribute is a header of the same name, in base64 if it is binary. The other headers start with
//! `aws.`, which SQS reserves.

use super::error::{Error, ErrorKind, invalid};
use super::fields::{ITEMS_MAX, Map, Text, check_characters, excerpt, write_field, write_name};
use crate::json::base64;
use md5::{Digest, Md5};
use serde::Deserialize;
use std::borrow::Cow;

/// A JSON object with the data types other than `String`.
pub(super) const TYPES_HEADER: &str = "aws.types";
pub(super) const TRACE_HEADER: &str = "aws.trace-header";
pub(super) const DEDUPLICATION_HEADER: &str = "aws.deduplication-id";
/// Marks a message whose `MessageId` encodes its broker id. Any other keeps the hash that it has always had.
pub(super) const ID_FORMAT_HEADER: &str = "aws.id-format";

const LENGTH_MAX: usize = 256;

/// An attribute in a request.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct AttributeValue<'a> {
    #[serde(borrow)]
    data_type: Option<Text<'a>>,
    #[serde(borrow)]
    string_value: Option<Text<'a>>,
    #[serde(borrow)]
    binary_value: Option<Text<'a>>,
}

/// A valid attribute.
pub(super) struct Attribute<'a> {
    pub name: &'a str,
    pub data_type: &'a str,
    /// The value, in base64 if it is binary.
    pub text: &'a str,
    bytes: Cow<'a, [u8]>,
}

fn base_type(data_type: &str) -> &str {
    data_type.split('.').next().unwrap_or_default()
}

pub(super) fn is_valid_name(name: &str) -> bool {
    let has_prefix =
        |prefix: &str| name.get(..prefix.len()).is_some_and(|it| it.eq_ignore_ascii_case(prefix));
    name.len() <= LENGTH_MAX
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-.".contains(&byte))
        && name.split('.').all(|part| !part.is_empty())
        && !has_prefix("aws.")
        && !has_prefix("amazon.")
}

fn is_number(text: &str) -> bool {
    text.parse::<f64>().is_ok_and(f64::is_finite)
}

impl<'a> Attribute<'a> {
    /// Returns `None` for an unknown type, an empty value, or a binary one that is not base64.
    pub fn new(name: &'a str, data_type: &'a str, text: &'a str) -> Option<Self> {
        let bytes = match base_type(data_type) {
            _ if text.is_empty() => return None,
            "String" | "Number" => text.as_bytes().into(),
            "Binary" => base64::decode(text)?.into(),
            _ => return None,
        };
        Some(Self { name, data_type, text, bytes })
    }

    fn parse(name: &'a str, value: &'a AttributeValue<'_>) -> Result<Self, Error> {
        let fail = |reason: &str| invalid(format!("message attribute {:?} {reason}", excerpt(name)));
        if !is_valid_name(name) {
            return Err(fail(
                "has an invalid name; use up to 256 letters, digits, _, - and single inner periods, \
                 without the prefix AWS. or Amazon.",
            ));
        }
        let data_type = value.data_type.as_deref().unwrap_or_default();
        let (text, other) = match base_type(data_type) {
            "String" | "Number" if data_type.len() <= LENGTH_MAX => {
                (&value.string_value, &value.binary_value)
            }
            "Binary" if data_type.len() <= LENGTH_MAX => (&value.binary_value, &value.string_value),
            _ => {
                return Err(fail(
                    "needs a DataType of up to 256 characters: String, Number or Binary, with an optional .label",
                ));
            }
        };
        let text = text.as_deref().unwrap_or_default();
        for part in [data_type, text] {
            check_characters(ErrorKind::InvalidParameterValueException, "a message attribute", part)?;
        }
        let is_valid = other.as_deref().is_none_or(str::is_empty)
            && (base_type(data_type) != "Number" || is_number(text));
        Self::new(name, data_type, text).filter(|_| is_valid).ok_or_else(|| {
            fail(&format!("needs one value of type {} that is not empty", base_type(data_type)))
        })
    }

    fn is_binary(&self) -> bool {
        base_type(self.data_type) == "Binary"
    }

    /// Returns the bytes that count towards the size of its message.
    pub fn size(&self) -> usize {
        self.name.len() + self.data_type.len() + self.bytes.len()
    }

    /// Appends it as a field of `MessageAttributes`.
    pub fn write(&self, out: &mut Vec<u8>) {
        write_name(out, self.name);
        out.push(b'{');
        write_field(out, "DataType", self.data_type);
        write_field(out, if self.is_binary() { "BinaryValue" } else { "StringValue" }, self.text);
        out.push(b'}');
    }
}

/// Validates the attributes of a request, and sorts them by name.
pub(super) fn parse_all<'a>(
    map: Option<&'a Map<'_, AttributeValue<'_>>>,
) -> Result<Vec<Attribute<'a>>, Error> {
    let Some(Map { items, count }) = map else { return Ok(Vec::new()) };
    if *count > ITEMS_MAX {
        return Err(invalid(format!("the message has {count} attributes, but the limit is {ITEMS_MAX}")));
    }
    let parsed = items.iter().map(|(name, value)| Attribute::parse(name, value));
    let mut attributes = parsed.collect::<Result<Vec<_>, _>>()?;
    attributes.sort_unstable_by_key(|attribute| attribute.name);
    match attributes.array_windows().find(|[first, second]| first.name == second.name) {
        Some([repeated, _]) => Err(invalid(format!("message attribute {} is given twice", repeated.name))),
        None => Ok(attributes),
    }
}

/// Appends the attributes as fields of a message's `headers`.
pub(super) fn write_headers(out: &mut Vec<u8>, attributes: &[Attribute<'_>]) {
    let mut types = Vec::new();
    for attribute in attributes {
        write_field(out, attribute.name, attribute.text);
        if attribute.data_type != "String" {
            types.extend(types.is_empty().then_some(b'{'));
            write_field(&mut types, attribute.name, attribute.data_type);
        }
    }
    if !types.is_empty() {
        types.push(b'}');
        write_field(out, TYPES_HEADER, &String::from_utf8_lossy(&types));
    }
}

/// Returns the digest that SDKs verify, or `None` without attributes. They must be sorted by name.
pub(super) fn digest(attributes: &[Attribute<'_>]) -> Option<[u8; 16]> {
    let mut hash = (!attributes.is_empty()).then(Md5::new)?;
    let add = |hash: &mut Md5, bytes: &[u8]| {
        hash.update((bytes.len() as u32).to_be_bytes());
        hash.update(bytes);
    };
    for attribute in attributes {
        add(&mut hash, attribute.name.as_bytes());
        add(&mut hash, attribute.data_type.as_bytes());
        hash.update([1 + u8::from(attribute.is_binary())]);
        add(&mut hash, &attribute.bytes);
    }
    Some(hash.finalize().into())
}
