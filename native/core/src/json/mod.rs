//! JSON as bytes: what publishers send, and strings for the answers.
//!
//! In: request bodies. Out: borrowed messages, or a [`crate::problem::Problem`] that points at the member at
//! fault. No tree of values is built; nested values that we keep are bounded in depth, those that we drop are
//! skipped without recursion. Source: RFC 8259, RFC 6901 (pointers), RFC 4648 (base64).

pub mod base64;
pub mod publish;
mod scan;
mod validate;
mod write;

pub use validate::is_embeddable;
pub use write::write_string;

/// Removes a leading UTF-8 byte order mark, which RFC 8259 §8.1 allows a parser to ignore.
#[must_use]
pub fn strip_bom(document: &[u8]) -> &[u8] {
    document.strip_prefix("\u{feff}".as_bytes()).unwrap_or(document)
}

/// Removes the byte order mark and white space around an NDJSON line. Concatenated files can have a mark on
/// any line.
#[must_use]
pub fn trim_line(line: &[u8]) -> &[u8] {
    strip_bom(line).trim_ascii()
}
