//! Fuzzes batch parsing, on raw input and with the length, magic and checksum fixed up so that
//! records are reached.
use sprawl_core::batch::{
    Builder, ControlRecord, HEADER_LEN, Header, Record, clear_transactional_bit, records, verify,
    verify_extended, verify_transactional, with_timestamp,
};

/// Verifies `data` both ways; what verifies must read back, and encode again to the same records.
pub fn run(data: &[u8]) {
    check(data);
    if data.len() >= HEADER_LEN {
        let mut sealed = data.to_vec();
        let counted = (data.len() - 12) as i32;
        sealed[8..12].copy_from_slice(&counted.to_be_bytes());
        sealed[16] = 2;
        // Other flags cause an early rejection, so fuzz only the codec and transactional bits.
        sealed[21] = 0;
        sealed[22] &= 0x17;
        let crc = crc32c::crc32c(&sealed[21..]);
        sealed[17..21].copy_from_slice(&crc.to_be_bytes());
        check(&sealed);
    }
}

fn check_transactional(data: &[u8]) {
    if let Ok(Some(header)) = Header::parse(data)
        && let Some(marker) = ControlRecord::parse(&header, data)
    {
        assert_eq!(marker.encode(0, 0, 0)[HEADER_LEN..], data[HEADER_LEN..]);
    }
    if let Ok(Some(verified)) = verify_transactional(data, &mut Vec::new()) {
        assert_eq!(verified.header.is_transactional(), verify_extended(data, &mut Vec::new()).is_err());
        let mut stored = data[..verified.length].to_vec();
        clear_transactional_bit(&mut stored);
        assert!(matches!(verify_extended(&stored, &mut Vec::new()), Ok(Some(_))));
    }
}

fn check(data: &[u8]) {
    check_transactional(data);
    let mut scratch = Vec::new();
    let verified = verify_extended(data, &mut scratch).ok().flatten();
    if let Some(verified) = verified.filter(|it| !it.is_extended) {
        assert_eq!(verify(data), Ok(Some(verified)));
    }
    let Ok(found) = records(data, &mut scratch) else {
        assert!(verified.is_none());
        return;
    };
    let found: Result<Vec<_>, _> = found.collect();
    let Some(verified) = verified else { return };
    let found = found.expect("a verified batch reads back");
    assert!(verified.length <= data.len());
    assert_eq!(verified.count() as usize, found.len());
    if let Ok(restamped) = with_timestamp(data, 7) {
        let mut scratch = Vec::new();
        let again = records(&restamped, &mut scratch).expect("our own batch").flatten();
        assert!(again.map(|it| (it.timestamp_ms, it.value)).eq(found.iter().map(|it| (7, it.value))));
    }
    let mut builder = Builder::new();
    for record in &found {
        let again = Record {
            timestamp_ms: record.timestamp_ms,
            key: record.key,
            value: record.value,
            headers: &[],
            ttl_s: record.ttl_s,
            idempotency_key: record.idempotency_key,
            content_type: record.content_type.map(str::as_bytes),
        };
        // Re-encoding uses the first timestamp as the base, which can overflow a delta or a limit
        // of the batch.
        if let Err(error) = builder.push_extended(&again, record.headers.nullable()) {
            assert!(error.reason.contains("timestamp") || error.reason.contains("batch_"), "{error}");
            return;
        }
    }
    let mut out = Vec::new();
    builder.finish_into(&mut out, verified.header.base_offset, 0, None);
    let mut scratch = Vec::new();
    for (index, (written, read)) in
        records(&out, &mut scratch).expect("our own batch").zip(&found).enumerate()
    {
        let written = written.expect("our own record");
        assert_eq!(
            (written.offset, written.timestamp_ms),
            (read.offset, read.timestamp_ms),
            "record {index}"
        );
        assert_eq!((written.key, written.value, written.ttl_s), (read.key, read.value, read.ttl_s));
        assert_eq!(
            (written.idempotency_key, written.content_type),
            (read.idempotency_key, read.content_type)
        );
        assert!(written.headers.eq(read.headers));
    }
}
