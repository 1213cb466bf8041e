//! Reads records that the scan has already passed: due delays, retries and held records.
//!
//! An indexed record is sliced from its batch in memory, or read alone from the log files. Any other
//! record needs its whole batch or page. Either read also fetches the records that are likely to
//! follow, into the subscription's cache.
//!
//! Compressed batches and the cloud tier have no record positions. Their cost per record grows with the part
//! of the log over which the next records are scattered.

use super::{Found, Scan};
use crate::batch;
use crate::delivery::record_read::{BatchInfo, RecordRead};
use crate::delivery::subscription::page_reader::Read;
use crate::delivery::subscription::record_cache::CachedRecord;
use crate::envelope::ENVELOPE_LEN;
use crate::limits::{READ_SCAN_BYTES_MAX, SUBSCRIPTION_CACHE_BYTES_MAX};
use crate::log::page::Page;
use crate::log::{Batch, given_ttl_s};
use std::sync::Arc;

/// Records in one read by position.
const READ_RECORDS_MAX: usize = 2_048;
const READ_BYTES_MAX: usize = SUBSCRIPTION_CACHE_BYTES_MAX / 4;
/// The least that a record counts against the scan budget, also if it is gone.
const RECORD_COST_BYTES: usize = 128;
/// The cache is divided among at most this many partitions. Beyond that they evict each other's records.
const SHARING_PARTITIONS_MAX: usize = 32;

impl Scan<'_> {
    /// Describes a batch. Its default TTL takes a pass over the records, so it is only determined if a
    /// record may have expired by `until_ns`.
    pub(super) fn batch_info(&self, batch: &Batch<'_>, until_ns: i64) -> BatchInfo {
        let envelope = &batch.envelope;
        let of_topic = || self.log.topics().ttl_s(self.source.topic, envelope.append_ns);
        let may_expire = (1..=until_ns).contains(&envelope.expiry_ns);
        BatchInfo {
            base: batch.base,
            base_timestamp_ms: batch::base_timestamp_ms(batch.bytes),
            append_ns: envelope.append_ns,
            expiry_ns: envelope.expiry_ns,
            default_ttl_s: if may_expire { given_ttl_s(envelope, batch.bytes, of_topic) } else { 0 },
            epoch: envelope.epoch,
        }
    }

    /// Returns the log position of a batch's header, unless the batch came from the cloud or a peer.
    fn lsn_of(&self, batch: &Batch<'_>, page: Option<&Page>) -> Option<u64> {
        let entry_lsn =
            page.map_or_else(|| self.log.storage.memory.lsn_of(batch), |page| page.lsn_of(batch.base));
        Some(entry_lsn? + ENVELOPE_LEN as u64)
    }

    /// Notes that `count` records of a batch, which is in `page` or in memory, will be read later. A full
    /// index keeps the earlier batches, which are usually needed first.
    pub(super) fn index_ahead(&mut self, batch: &Batch<'_>, page: Option<&Page>, count: usize) {
        if count > 0 && !self.index.is_full() {
            self.index_batch(batch, page, count);
        }
    }

    fn index_batch(&mut self, batch: &Batch<'_>, page: Option<&Page>, count: usize) {
        if let Some(lsn) = self.lsn_of(batch, page) {
            let mut index = std::mem::take(self.index);
            index.add(self.source.id(), (batch, lsn), count, || self.batch_info(batch, i64::MAX));
            *self.index = index;
        }
    }

    /// Passes the record at `offset` to `consume`, which returns whether the record will be needed again.
    /// Returns `false` instead if it must first be read from disk, and requests that read.
    pub(super) fn read_record(
        &mut self,
        offset: u64,
        consume: impl FnOnce(&mut Self, Found<'_>) -> bool,
    ) -> bool {
        let (log, id) = (self.log, self.source.id());
        let mut cached = self.cache.take(id, offset);
        if cached.is_none() {
            let page = self.page.filter(|page| self.is_evicted(offset) && page.covers(id.0, id.1, offset));
            let batch = match page {
                Some(page) if page.gap_at(offset).is_some() => {
                    self.report_gap("damaged", offset, offset + 1);
                    None
                }
                Some(page) => page.batches(offset).next(),
                None if self.is_evicted(offset) => {
                    self.request_record(offset);
                    return false;
                }
                None => log.partitions().batches(self.source.handle, offset, &log.storage.memory).next(),
            };
            if let Some(batch) = batch.filter(|batch| batch.base <= offset) {
                let page = page.map(|page| &**page);
                if let Some((info, bytes)) = self.slice_record(&batch, page, offset) {
                    self.pass_record(&info, bytes, consume);
                    return true;
                }
                cached = self.extract_record(&batch, page, offset);
            }
        }
        let Some(cached) = cached else {
            self.scanned_bytes += RECORD_COST_BYTES;
            consume(self, None);
            return true;
        };
        if self.pass_record(&cached.batch, &cached.bytes, consume) && self.cache.has_room() {
            self.cache.insert(id, offset, cached);
        }
        true
    }

    fn pass_record(
        &mut self,
        info: &BatchInfo,
        bytes: &[u8],
        consume: impl FnOnce(&mut Self, Found<'_>) -> bool,
    ) -> bool {
        self.scanned_bytes += bytes.len().max(RECORD_COST_BYTES);
        let is_needed = consume(self, Some((info, &info.record(bytes))));
        if !is_needed {
            self.index.release(self.source.id(), info.base);
        }
        is_needed
    }

    /// Returns a record through the index of its batch. A page that was read for the record is left to
    /// [`Scan::extract_record`].
    fn slice_record<'b>(
        &mut self,
        batch: &Batch<'b>,
        page: Option<&Page>,
        offset: u64,
    ) -> Option<(BatchInfo, &'b [u8])> {
        let (id, lsn) = (self.source.id(), self.lsn_of(batch, page)?);
        if page.is_some() && self.cache.wanted.get(&id).is_some_and(|wanted| wanted.contains(&offset)) {
            return None;
        }
        self.index.slice(id, (batch, lsn), offset).or_else(|| {
            self.index_batch(batch, page, batch.envelope.records_count as usize);
            self.index.slice(id, (batch, lsn), offset)
        })
    }

    /// Copies a record out of its batch. Also caches the wanted records of the batch, or of its page.
    fn extract_record(
        &mut self,
        batch: &Batch<'_>,
        page: Option<&Page>,
        offset: u64,
    ) -> Option<CachedRecord> {
        let id = self.source.id();
        self.predict_with(offset);
        let mut wanted = self.cache.wanted.remove(&id).unwrap_or_default();
        let (mut found, mut scratch) = (None, Vec::new());
        for batch in page.into_iter().flat_map(Page::all).chain(page.is_none().then_some(*batch)) {
            if self.index.locate(id, batch.base).is_none() {
                self.index_batch(&batch, page, batch.envelope.records_count as usize);
            }
            if wanted.range(batch.base..batch.end()).next().is_none() {
                continue;
            }
            let info = self.batch_info(&batch, i64::MAX);
            let mut records =
                batch::records(batch.bytes, &mut scratch).expect("stored batches were verified");
            while let Some((at, bytes)) = records.next_encoded() {
                if wanted.remove(&(at as u64)) {
                    let record = CachedRecord { batch: info, bytes: bytes.into() };
                    if at as u64 == offset {
                        found = Some(record);
                    } else {
                        self.cache.insert(id, at as u64, record);
                    }
                }
            }
        }
        self.scanned_bytes += READ_SCAN_BYTES_MAX.min(batch.bytes.len() + scratch.len()) / 4;
        wanted.remove(&offset);
        if !wanted.is_empty() {
            self.cache.wanted.insert(id, wanted);
        }
        found
    }

    fn cache_share(&self) -> usize {
        self.cache.share(self.partitions_count.min(SHARING_PARTITIONS_MAX))
    }

    /// Predicts the wanted records again, unless `offset` is among them.
    fn predict_with(&mut self, offset: u64) {
        let id = self.source.id();
        if self.cache.wanted.get(&id).is_some_and(|wanted| wanted.contains(&offset)) {
            return;
        }
        let is_missing = |at: u64| {
            !self.cache.contains(id, at) && (self.is_evicted(at) || self.index.locate(id, at).is_none())
        };
        let upcoming =
            self.source.progress.upcoming((self.cache_share(), self.cache_share()), self.now_ns, is_missing);
        self.cache.wanted.insert(id, upcoming.into_iter().chain([offset]).collect());
    }

    /// Requests the read of an evicted record, unless the partition is already waiting for records.
    fn request_record(&mut self, offset: u64) {
        let id = self.source.id();
        if self.source.awaits_records || self.want_records.is_some() {
            return;
        }
        let Some(first) = self.index.locate(id, offset) else {
            self.predict_with(offset);
            self.want_records = Some(Read::Page(self.page_request(offset)));
            return;
        };
        let is_missing = |at: u64| self.is_evicted(at) && !self.cache.contains(id, at);
        let counts = (self.cache_share().min(READ_RECORDS_MAX), self.cache_share());
        let upcoming = self.source.progress.upcoming(counts, self.now_ns, is_missing);
        let mut bytes = first.length as usize;
        let located =
            upcoming.into_iter().filter_map(|at| self.index.locate(id, at)).take_while(|location| {
                bytes += location.length as usize;
                bytes <= READ_BYTES_MAX
            });
        self.want_records =
            Some(Read::Records(Arc::new(RecordRead::new(id, located.chain([first]).collect()))));
    }
}
