//! SendMessage and its batch, as one JSON publish.

use super::attributes::{
    self, Attribute, AttributeValue, DEDUPLICATION_HEADER, ID_FORMAT_HEADER, TRACE_HEADER,
};
use super::error::{Error, ErrorKind, invalid, missing, unexpected};
use super::fields::{
    Entry, Map, SqsId, Text, begin_element, check_characters, excerpt, in_range, md5, sequence_number, token,
    write_digest, write_field, write_hex, write_name,
};
use super::gateway::{EntryResult, Queue};
use crate::http::response::write_number;
use crate::limits::SQS_MESSAGE_BYTES_MAX;
use serde::Deserialize;
use sha2::{Digest, Sha256};

const DELAY_S_MAX: u32 = 900;
const TRACE_BYTES_MAX: usize = 1024;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase", bound(deserialize = "'de: 'a"))]
pub(super) struct Message<'a> {
    id: Option<Text<'a>>,
    queue_url: Option<Text<'a>>,
    #[serde(rename = "MessageBody")]
    body: Option<Text<'a>>,
    delay_seconds: Option<i64>,
    #[serde(rename = "MessageAttributes")]
    attributes: Option<Map<'a, AttributeValue<'a>>>,
    #[serde(rename = "MessageSystemAttributes")]
    system_attributes: Option<Map<'a, AttributeValue<'a>>>,
    #[serde(rename = "MessageDeduplicationId")]
    deduplication_id: Option<Text<'a>>,
    #[serde(rename = "MessageGroupId")]
    group_id: Option<Text<'a>>,
}

impl<'a> Entry<'a> for Message<'a> {
    fn id(&self) -> Option<&str> {
        self.id.as_deref()
    }

    fn queue_url(&self) -> Option<&str> {
        self.queue_url.as_deref()
    }
}

/// Appends the field `idempotency_key`, as a hash of `parts`.
///
/// It has the form of a key that a client generates. Any other key would be a job id, which stays
/// taken after the deduplication window for as long as its message waits.
pub(super) fn write_idempotency_key(out: &mut Vec<u8>, parts: [&str; 2]) {
    write_name(out, "idempotency_key");
    out.extend_from_slice(b"\"ffe5c1");
    write_hex(out, &Sha256::digest(parts.join(" "))[..12]);
    out.push(b'"');
}

impl Message<'_> {
    /// Checks the ids that a FIFO queue requires. A missing one fails the whole batch.
    fn require_fifo_ids(&self, queue: &Queue, is_batch: bool) -> Result<(), Error> {
        if self.group_id.is_none() {
            let error = missing("MessageGroupId");
            return Err(if is_batch { invalid(error.message) } else { error });
        }
        if self.deduplication_id.is_none() && !queue.deduplicates_content {
            return Err(invalid("set MessageDeduplicationId, or the queue's ContentBasedDeduplication"));
        }
        Ok(())
    }

    /// Returns the deduplication id, which only the messages of a FIFO queue have.
    fn deduplication_id(&self, queue: &Queue, body: &str) -> Result<Option<String>, Error> {
        match token("MessageDeduplicationId", self.deduplication_id.as_deref())? {
            Some(id) if queue.is_fifo => Ok(Some(id.to_owned())),
            Some(_) => Err(invalid("MessageDeduplicationId applies only to FIFO queues")),
            None if !queue.is_fifo => Ok(None),
            None => {
                let mut hex = Vec::new();
                write_hex(&mut hex, &Sha256::digest(body));
                Ok(String::from_utf8(hex).ok())
            }
        }
    }

    fn trace_header(&self) -> Result<Vec<Attribute<'_>>, Error> {
        let attributes = attributes::parse_all(self.system_attributes.as_ref())?;
        match attributes.iter().find(|it| (it.name, it.data_type) != ("AWSTraceHeader", "String")) {
            Some(other) => Err(invalid(format!(
                "system attribute {:?} is invalid; the only one is AWSTraceHeader, of type String",
                excerpt(other.name)
            ))),
            None => Ok(attributes),
        }
    }

    /// Appends the message to a publish, and adds its size to `total`. Returns the digests as fields.
    fn write(
        &self,
        queue: &Queue,
        request_trace: Option<&str>,
        total: &mut usize,
        out: &mut Vec<u8>,
    ) -> EntryResult {
        let body = self.body.as_deref().filter(|it| !it.is_empty()).ok_or_else(|| missing("MessageBody"))?;
        let attributes = attributes::parse_all(self.attributes.as_ref())?;
        let size = body.len() + attributes.iter().map(Attribute::size).sum::<usize>();
        *total += size;
        if size > queue.message_bytes_max {
            let max = queue.message_bytes_max;
            return Err(invalid(format!("the message has {size} bytes, but the queue's limit is {max}")));
        }
        check_characters(ErrorKind::InvalidMessageContents, "the message body", body)?;
        let group_id = token("MessageGroupId", self.group_id.as_deref())?;
        let delay_s = in_range("DelaySeconds", self.delay_seconds, 0, DELAY_S_MAX)?.unwrap_or(queue.delay_s);
        if queue.is_fifo && delay_s > 0 {
            return Err(invalid("a message of a FIFO queue cannot have DelaySeconds; set it on the queue"));
        }
        let (deduplication_id, trace) = (self.deduplication_id(queue, body)?, self.trace_header()?);
        let trace_text = trace.first().map(|it| it.text).or(request_trace);

        begin_element(out);
        write_field(out, "payload", body);
        if let Some(group_id) = group_id {
            write_field(out, "key", group_id);
        }
        if delay_s > 0 {
            write_name(out, "delay_s");
            write_number(out, delay_s.into());
        }
        if let Some(id) = &deduplication_id {
            write_idempotency_key(
                out,
                [group_id.filter(|_| queue.deduplicates_by_group).unwrap_or_default(), id],
            );
        }
        if !attributes.is_empty()
            || trace_text.is_some()
            || deduplication_id.is_some()
            || queue.has_reversible_ids
        {
            out.extend_from_slice(b",\"headers\":{");
            attributes::write_headers(out, &attributes);
            if let Some(text) = trace_text {
                write_field(out, TRACE_HEADER, text);
            }
            if let Some(id) = &deduplication_id {
                write_field(out, DEDUPLICATION_HEADER, id);
            }
            if queue.has_reversible_ids {
                write_field(out, ID_FORMAT_HEADER, "2");
            }
            out.push(b'}');
        }
        out.push(b'}');

        let mut digests = Vec::with_capacity(160);
        digests.extend_from_slice(b"\"MD5OfMessageBody\":\"");
        write_hex(&mut digests, &md5(body.as_bytes()));
        digests.push(b'"');
        for (name, list) in
            [("MD5OfMessageAttributes", &attributes), ("MD5OfMessageSystemAttributes", &trace)]
        {
            if let Some(digest) = attributes::digest(list) {
                write_digest(&mut digests, name, &digest);
            }
        }
        Ok(digests)
    }
}

/// Returns the body of a publish with the valid messages, and each message's result so far.
///
/// `trace` is the request's `X-Amzn-Trace-Id`, which is the default `AWSTraceHeader` of its messages.
pub(super) fn encode(
    messages: &[Message<'_>],
    queue: &Queue,
    is_batch: bool,
    trace: Option<&[u8]>,
) -> Result<(Vec<u8>, Vec<EntryResult>), Error> {
    // Tracing libraries and proxies add the header, so an invalid one must not fail the send.
    let trace = trace
        .filter(|it| {
            (1..=TRACE_BYTES_MAX).contains(&it.len()) && it.iter().all(|byte| (b' '..=b'~').contains(byte))
        })
        .and_then(|it| str::from_utf8(it).ok());
    if queue.is_fifo {
        messages.iter().try_for_each(|message| message.require_fifo_ids(queue, is_batch))?;
    }
    let bodies: usize = messages.iter().filter_map(|message| Some(message.body.as_ref()?.len())).sum();
    let mut body = Vec::with_capacity(bodies.min(SQS_MESSAGE_BYTES_MAX) + 256);
    body.extend_from_slice(b"{\"messages\":[");
    let mut total = 0;
    let results = messages.iter().map(|message| message.write(queue, trace, &mut total, &mut body)).collect();
    if is_batch && total > SQS_MESSAGE_BYTES_MAX {
        let message = format!("the batch has {total} bytes, but the limit is {SQS_MESSAGE_BYTES_MAX}");
        return Err(ErrorKind::BatchRequestTooLong.with(message));
    }
    body.extend_from_slice(b"]}");
    Ok((body, results))
}

/// The receipt or the error of one published message.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Receipt<'a> {
    id: Option<&'a str>,
    offset: u64,
    status: u16,
    code: &'a str,
    #[serde(borrow)]
    detail: Text<'a>,
}

impl Receipt<'_> {
    /// Adds the id to the `fields` of a message's result. `request_id` identifies a dropped message.
    pub fn complete(&self, queue: &Queue, request_id: u128, fields: &mut Vec<u8>) -> Result<(), Error> {
        fields.push(b',');
        let mut write_id = |sent: &str| {
            SqsId { sent, moves: 0, is_reversible: queue.has_reversible_ids }.write_field(fields);
        };
        match (self.id, self.code) {
            (Some(id), _) => write_id(id),
            // SQS drops a duplicate without comparing it with the original.
            (None, "idempotency_conflict") => write_id(&request_id.to_string()),
            (None, "") => return Err(unexpected()),
            (None, _) => return Err(Error::from_problem(self.status, &self.detail)),
        }
        if queue.is_fifo {
            write_field(fields, "SequenceNumber", &sequence_number(self.offset));
        }
        Ok(())
    }
}
