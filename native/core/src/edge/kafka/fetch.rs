//! Fetch, versions 4 to 11, without fetch sessions.
//!
//! The driver waits until [`Fetch::is_ready`] or the timeout, loads the pages that
//! [`Fetch::wants`] lists, and calls [`Fetch::respond`]. Each step checks leadership again.

use super::error::ErrorCode;
use super::partition::{batch_reader, led_partition, take_corruption};
use super::produce::Caller;
use super::records::{batches, write_batch, write_gap};
use super::wire::{Decoder, Encode, Malformed, Topic};
use crate::access::Denial;
use crate::edge::page::{Page, Want};
use crate::edge::position::Place;
use crate::edge::Edge;
use crate::limits::{FETCH_WAIT_S_MAX, KAFKA_TURN_BYTES_MAX};
use crate::log::Start;
use std::sync::Arc;

/// The number of partitions that one request reads from disk or the bucket.
const PAGES_MAX: usize = 4;
/// The bytes read from the log at a time. They stay in the CPU cache until they are copied.
const SLICE_BYTES: usize = 64 * 1024;

struct Partition {
    number: i32,
    offset: i64,
    bytes_max: usize,
    error: Option<ErrorCode>,
    page: Option<Arc<Page>>,
    is_leader_confirmed: bool,
}

impl Partition {
    fn is_past_end(&self, edge: &Edge, place: Place) -> bool {
        self.offset > edge.log.part(place.part).end as i64
    }

    fn locate(&self, edge: &mut Edge, topic: &str) -> Result<Place, ErrorCode> {
        self.error.map_or(Ok(()), Err)?;
        let place = led_partition(edge, topic, self.number)?;
        if self.is_past_end(edge, place) && !self.is_leader_confirmed {
            return Err(ErrorCode::NotLeaderOrFollower);
        }
        let range = edge.log.resolve(place.part, Start::Earliest)..=edge.log.part(place.part).end;
        let next = u64::try_from(self.offset).ok().filter(|offset| range.contains(offset));
        Ok(Place { next: next.ok_or(ErrorCode::OffsetOutOfRange)?, ..place })
    }

    /// Appends the batches that fit in `room` bytes. The first batch of a response always fits.
    /// Advances `offset` past them. Stops before corrupt data, and fails if it starts there.
    fn read(
        &mut self,
        edge: &mut Edge,
        place: Place,
        room: usize,
        is_first: bool,
        now_ns: i64,
        out: &mut Vec<u8>,
    ) -> Result<(), ErrorCode> {
        let mut reader = batch_reader(place);
        if let Some(page) = &self.page {
            reader.feed(&edge.log, Arc::clone(page));
        }
        let Edge { log, clock, scratch, inflated, scanned, stats, .. } = edge;
        let (start, mut next) = (out.len(), place.next);
        while *scanned < KAFKA_TURN_BYTES_MAX {
            scratch.clear();
            let pulled = reader.pull(log, clock, room.clamp(1, SLICE_BYTES), u64::MAX, now_ns, scratch);
            let corrupt = take_corruption(&mut reader).unwrap_or(u64::MAX);
            if corrupt == place.next {
                *scanned += pulled.scanned;
                return Err(ErrorCode::CorruptMessage);
            }
            for (header, bytes) in batches(scratch).take_while(|(it, _)| (it.base_offset as u64) < corrupt) {
                let written = out.len() - start;
                let fits = written + bytes.len() <= room && *scanned < KAFKA_TURN_BYTES_MAX;
                if !(fits || is_first && written == 0) {
                    *scanned += pulled.scanned;
                    return Ok(());
                }
                write_batch(&header, bytes, inflated, out);
                self.offset = header.base_offset + i64::from(header.last_offset_delta) + 1;
                *scanned += inflated.len();
                stats.delivered_messages += u64::from(header.records_count.unsigned_abs());
            }
            *scanned += pulled.scanned;
            let before = std::mem::replace(&mut next, reader.places()[0].next.min(corrupt));
            if !pulled.more || next == before || next == corrupt {
                break;
            }
        }
        if out.len() == start && next > place.next {
            write_gap(next, out);
            self.offset = next as i64;
        }
        Ok(())
    }
}

/// A Fetch request that has no response yet.
pub struct Fetch {
    version: i16,
    correlation_id: i32,
    /// The longest time to wait for data.
    pub wait_ms: usize,
    bytes_min: usize,
    bytes_max: usize,
    topics: Vec<Topic<Partition>>,
}

impl Fetch {
    pub(super) fn parse(
        fields: &mut Decoder<'_>,
        version: i16,
        correlation_id: i32,
        caller: &mut Caller,
    ) -> Result<Self, Malformed> {
        let since = |first: i16, bytes: usize| if version >= first { bytes } else { 0 };
        fields.i32()?; // replica id
        let wait_ms = fields.size()?.min(FETCH_WAIT_S_MAX as usize * 1000);
        let bytes_min = fields.size()?.min(KAFKA_TURN_BYTES_MAX);
        let bytes_max = fields.size()?.min(KAFKA_TURN_BYTES_MAX);
        fields.take(1 + since(7, 8))?; // isolation level, session id and epoch
        let mut topics = fields.topics(|fields| {
            let number = fields.i32()?;
            fields.take(since(9, 4))?; // leader epoch
            let offset = fields.i64()?;
            fields.take(since(5, 8))?; // a follower's log start offset
            Ok(Partition {
                number,
                offset,
                bytes_max: fields.size()?,
                error: None,
                page: None,
                is_leader_confirmed: false,
            })
        })?;
        for (name, partitions) in &mut topics {
            if !caller.grant.as_ref().is_some_and(|grant| grant.may_read(name)) {
                caller.denial = Some(Denial::Read(name.to_string()));
                for partition in partitions {
                    partition.error = Some(ErrorCode::TopicAuthorizationFailed);
                }
            }
        }
        Ok(Self { version, correlation_id, wait_ms, bytes_min, bytes_max, topics })
    }

    /// Changes which partitions are served first, because a response may not have room for all.
    pub(super) fn rotate(&mut self, random: usize) {
        let count = self.topics.len().max(1);
        self.topics.rotate_left(random % count);
        for (_, partitions) in &mut self.topics {
            let first = random / count % partitions.len().max(1);
            partitions.rotate_left(first);
        }
    }

    fn partitions(&self) -> impl Iterator<Item = (&str, &Partition)> {
        self.topics.iter().flat_map(|(name, all)| all.iter().map(move |one| (&**name, one)))
    }

    /// Returns the handles of the partitions to watch for new records.
    pub fn handles(&self, edge: &mut Edge) -> Vec<u32> {
        self.partitions()
            .filter_map(|(name, one)| one.locate(edge, name).ok())
            .map(|place| place.part)
            .collect()
    }

    /// Returns true if there is enough data, a gap or an error to respond with.
    pub fn is_ready(&self, edge: &mut Edge) -> bool {
        let mut bytes = 0;
        for (name, partition) in self.partitions() {
            let Ok(place) = partition.locate(edge, name) else { return true };
            let mut next = place.next;
            for batch in edge.log.batches(place.part, next) {
                bytes += batch.bytes.len();
                if bytes >= self.bytes_min || batch.base > next {
                    return true;
                }
                next = batch.end();
            }
            if next < edge.log.part(place.part).visible {
                return true;
            }
        }
        self.bytes_min == 0 || self.wait_ms == 0
    }

    /// Returns true if an offset is beyond the local log. A newer leader may have assigned it, so
    /// it is reported as out of range only after [`Fetch::confirm_leadership`].
    pub fn is_past_end(&self, edge: &mut Edge) -> bool {
        self.partitions().filter(|(_, one)| one.error.is_none()).any(|(name, one)| {
            led_partition(edge, name, one.number).is_ok_and(|place| one.is_past_end(edge, place))
        })
    }

    /// Records that this node has applied all failovers that preceded the request.
    pub fn confirm_leadership(&mut self) {
        for partition in self.topics.iter_mut().flat_map(|(_, all)| all) {
            partition.is_leader_confirmed = true;
        }
    }

    /// Lists the reads from lower tiers that the response needs, each with an index for [`Fetch::feed`].
    pub fn wants(&self, edge: &mut Edge) -> Vec<(usize, Want)> {
        let wants = self.partitions().enumerate().filter_map(|(index, (name, partition))| {
            let place = partition.locate(edge, name).ok()?;
            Some((index, batch_reader(place).want(&edge.log)?))
        });
        wants.take(PAGES_MAX).collect()
    }

    /// Supplies a page, or `None` if it could not be read.
    pub fn feed(&mut self, index: usize, page: Option<Arc<Page>>) {
        if let Some(partition) = self.topics.iter_mut().flat_map(|(_, all)| all).nth(index) {
            partition.error = page.is_none().then_some(ErrorCode::KafkaStorageError);
            partition.page = page;
        }
    }

    /// Appends the response. Afterwards, [`Fetch::wants`] predicts the reads of the client's next request.
    pub fn respond(&mut self, edge: &mut Edge, now_ns: i64, out: &mut Vec<u8>) {
        let bytes_max =
            if edge.unsent.is_used_up() { self.bytes_max.min(SLICE_BYTES) } else { self.bytes_max };
        let mut written = 0;
        edge.scanned = 0;
        let frame = out.begin_sized();
        out.put_i32(self.correlation_id);
        out.put_i32(0); // throttle time
        if self.version >= 7 {
            out.put_i16(0); // error code
            out.put_i32(0); // no session was created
        }
        out.put_i32(self.topics.len() as i32);
        for (name, partitions) in &mut self.topics {
            out.put_string(name);
            out.put_i32(partitions.len() as i32);
            for partition in partitions {
                let place = partition.locate(edge, name);
                out.put_i32(partition.number);
                let status = out.len();
                Self::write_status(self.version, edge, place, out);
                let records = out.begin_sized();
                let room = partition.bytes_max.min(bytes_max.saturating_sub(written));
                if let Some(place) = place.ok().filter(|it| it.next < edge.log.part(it.part).visible) {
                    let start = out.len();
                    if let Err(code) = partition.read(edge, place, room, written == 0, now_ns, out) {
                        out[status..status + 2].copy_from_slice(&(code as i16).to_be_bytes());
                        partition.error = Some(code);
                    }
                    written += out.len() - start;
                }
                out.end_sized(records);
            }
        }
        out.end_sized(frame);
        edge.stats.bytes_out += (out.len() - frame) as u64;
    }

    fn write_status(version: i16, edge: &mut Edge, place: Result<Place, ErrorCode>, out: &mut Vec<u8>) {
        let high_watermark = place.map_or(-1, |it| edge.log.part(it.part).visible as i64);
        out.put_i16(place.err().map_or(0, |code| code as i16));
        out.put_i64(high_watermark);
        out.put_i64(high_watermark); // last stable offset
        if version >= 5 {
            out.put_i64(place.map_or(-1, |it| edge.log.resolve(it.part, Start::Earliest) as i64));
        }
        out.put_i32(0); // aborted transactions
        if version >= 11 {
            out.put_i32(-1); // preferred read replica
        }
    }
}
