//! The batch that moves a consumer past offsets without records.

use super::wire::Encode;

/// The transactional and control bits.
const CONTROL_ATTRIBUTES: i16 = 0x30;
/// A commit marker: its length, attributes and deltas, its key (version 0, type 1), its value
/// (version 0, coordinator epoch 0) and its header count. Lengths are zigzag varints.
const COMMIT_RECORD: [u8; 17] = [32, 0, 0, 0, 8, 0, 0, 0, 1, 12, 0, 0, 0, 0, 0, 0, 0];

/// Appends a control batch at offset `next - 1`. Consumers advance past it and commit that position
/// without delivering it. Several of them do neither for a batch without records.
pub(super) fn write_gap_marker(next: u64, leader_epoch: i32, now_ms: i64, out: &mut Vec<u8>) {
    out.put_i64(next as i64 - 1);
    let length = out.reserve_length();
    out.put_i32(leader_epoch);
    out.push(2); // magic
    out.put_i32(0); // checksum
    let checked = out.len();
    out.put_i16(CONTROL_ATTRIBUTES);
    out.put_i32(0); // last offset delta
    out.put_i64(now_ms);
    out.put_i64(now_ms);
    out.extend_from_slice(&[0xff; 14]); // -1 for the producer id, epoch and sequence
    out.put_i32(1); // records
    out.extend_from_slice(&COMMIT_RECORD);
    let checksum = crc32c::crc32c(&out[checked..]);
    out[checked - 4..checked].copy_from_slice(&checksum.to_be_bytes());
    out.end_sized(length);
}
