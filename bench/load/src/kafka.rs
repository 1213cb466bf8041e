//! Kafka Produce (v7) and Fetch (v4) requests and responses for one partition.

use crate::replies::Replies;

const PRODUCE: (i16, i16) = (0, 7);
const FETCH: (i16, i16) = (1, 4);
const TIMEOUT_MS: i32 = 30_000;
/// The default `max.partition.fetch.bytes` of Kafka's consumer.
const FETCH_BYTES: i32 = 1 << 20;
/// Error codes that guarantee that nothing was stored: `NOT_ENOUGH_REPLICAS`.
const REJECTED: [i16; 1] = [19];

fn put_string(text: &str, out: &mut Vec<u8>) {
    out.extend((text.len() as i16).to_be_bytes());
    out.extend(text.as_bytes());
}

/// Frames a request whose body is `fields`, one topic with one partition, and `partition_fields`.
fn request(
    api: (i16, i16),
    fields: &[u8],
    topic: &str,
    partition: usize,
    partition_fields: &[u8],
) -> Vec<u8> {
    let mut out = vec![0; 4];
    out.extend(api.0.to_be_bytes());
    out.extend(api.1.to_be_bytes());
    // Responses arrive in order, so the correlation id is unused.
    out.extend(0_i32.to_be_bytes());
    put_string("load", &mut out);
    out.extend(fields);
    out.extend(1_i32.to_be_bytes());
    put_string(topic, &mut out);
    out.extend(1_i32.to_be_bytes());
    out.extend((partition as i32).to_be_bytes());
    out.extend(partition_fields);
    let length = out.len() as i32 - 4;
    out[..4].copy_from_slice(&length.to_be_bytes());
    out
}

/// Builds a Produce request with `acks=all`. It ends with `batch`.
pub fn produce_request(topic: &str, partition: usize, batch: &[u8]) -> Vec<u8> {
    let (no_transaction, acks_all) = ((-1_i16).to_be_bytes(), (-1_i16).to_be_bytes());
    let fields = [&no_transaction[..], &acks_all, &TIMEOUT_MS.to_be_bytes()].concat();
    let records = [&(batch.len() as i32).to_be_bytes(), batch].concat();
    request(PRODUCE, &fields, topic, partition, &records)
}

/// Builds a Fetch request for the records from `offset` on.
pub fn fetch_request(topic: &str, partition: usize, offset: u64) -> Vec<u8> {
    let (replica_id, wait_ms, min_bytes, read_uncommitted) = (-1, 500, 1, 0);
    let mut fields = [replica_id, wait_ms, min_bytes, FETCH_BYTES]
        .map(i32::to_be_bytes)
        .concat();
    fields.push(read_uncommitted);
    let position = [&offset.to_be_bytes()[..], &FETCH_BYTES.to_be_bytes()].concat();
    request(FETCH, &fields, topic, partition, &position)
}

/// The unread part of a response.
struct Fields<'a>(&'a [u8]);

impl<'a> Fields<'a> {
    fn take(&mut self, count: usize) -> Result<&'a [u8], String> {
        let (taken, rest) = self.0.split_at_checked(count).ok_or("truncated Kafka response")?;
        self.0 = rest;
        Ok(taken)
    }

    fn int16(&mut self) -> Result<i16, String> {
        self.take(2).map(|b| i16::from_be_bytes([b[0], b[1]]))
    }

    fn int32(&mut self) -> Result<i32, String> {
        self.take(4).map(|b| i32::from_be_bytes([b[0], b[1], b[2], b[3]]))
    }

    /// Skips to the first partition of the first topic and returns its error code.
    fn partition_error(&mut self) -> Result<i16, String> {
        self.take(4)?;
        let name_bytes = self.int16()?.max(0) as usize;
        self.take(name_bytes + 8)?;
        self.int16()
    }
}

/// Counts the complete Produce responses in `data` and returns their length.
pub fn count_acks(data: &[u8], seen: &mut Replies) -> Result<usize, String> {
    let mut used = 0;
    loop {
        let mut rest = Fields(&data[used..]);
        let Ok(frame) = rest.int32().and_then(|length| rest.take(length as usize)) else {
            return Ok(used);
        };
        used += 4 + frame.len();
        let mut fields = Fields(frame);
        let _correlation_id = fields.int32()?;
        match fields.partition_error()? {
            0 => seen.acks += 1,
            code => {
                seen.rejected += u64::from(REJECTED.contains(&code));
                seen.fail(|| format!("Produce failed with Kafka error {code}"));
            }
        }
    }
}

/// Returns the records of a Fetch response, given without its length prefix.
pub fn fetched_records(frame: &[u8]) -> Result<&[u8], String> {
    let mut fields = Fields(frame);
    let _correlation_id_and_throttle_time = fields.take(8)?;
    match fields.partition_error()? {
        0 => {}
        code => return Err(format!("Fetch failed with Kafka error {code}")),
    }
    let _high_watermark_and_last_stable_offset = fields.take(16)?;
    let aborted_transactions = fields.int32()?.max(0) as usize;
    fields.take(aborted_transactions * 16)?;
    let length = fields.int32()?.max(0) as usize;
    fields.take(length)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn produce_response(error: u8) -> Vec<u8> {
        let body = [
            b"\0\0\0\0\0\0\0\x01\0\x01t\0\0\0\x01\0\0\0\0\0",
            &[error][..],
            &[0; 28],
        ]
        .concat();
        [&(body.len() as i32).to_be_bytes()[..], &body].concat()
    }

    #[test]
    fn produce_responses_are_counted_under_any_fragmentation() {
        let stream = [0, 19, 0, 6].map(produce_response).concat();
        for step in 1..stream.len() {
            let (mut seen, mut rest) = (Replies::default(), Vec::new());
            for piece in stream.chunks(step) {
                rest.extend_from_slice(piece);
                let used = count_acks(&rest, &mut seen).unwrap();
                rest.drain(..used);
            }
            assert_eq!((seen.acks, seen.errors, seen.rejected, rest.len()), (2, 2, 1, 0));
        }
    }
}
