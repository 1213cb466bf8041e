//! Fuzzes the index formats: no panics, and lookups stay in bounds.
use sprawl_core::disk::{
    self, Bloom, Header, Key, PartitionEntries, SlotEntries, check_value, locate_bloom_block, state_entries,
};
use sprawl_core::log::transaction_checkpoint as checkpoint;

/// Treats `data` as each kind of index value, as a transaction checkpoint, and as log bytes to index.
pub fn run(data: &[u8]) {
    values(data);
    transaction_checkpoint(data);
    log_bytes(data);
}

fn transaction_checkpoint(data: &[u8]) {
    if let Ok(aborted) = checkpoint::abort_open(data) {
        let again = checkpoint::abort_open(&aborted.state).expect("our own state");
        assert!(again.state == aborted.state && again.aborted.is_empty());
    }
    if let Ok(Some(rest)) = checkpoint::aborted_without(data, &[1..3, 5..9]) {
        assert_eq!(checkpoint::aborted_without(&rest, &[1..3, 5..9]), Ok(Some(rest)));
    }
}

fn values(data: &[u8]) {
    for at in [8, 9, 11, 19, 27, 43] {
        let Some((key, value)) = data.split_at_checked(at) else { break };
        let is_whole = check_value(key, value).is_ok();
        if let Ok(key) = Key::parse(key) {
            assert_eq!(key.encode(), &data[..at]);
        } else {
            assert!(!is_whole);
        }
        let _ = Header::parse(value);
        if let Ok(states) = state_entries(value) {
            assert!(states.len() <= value.len());
        }
        if let Ok(entries) = PartitionEntries::open(value) {
            let last = entries.get(entries.len() - 1);
            let (found, _) = entries.find(last.topic_id, last.partition, last.base, u64::MAX);
            assert!(found.len() <= entries.len());
            assert!(entries.last_of_each().len() <= entries.len());
        }
        if let Ok(entries) = SlotEntries::open(value) {
            let last = entries.get(entries.len() - 1);
            assert!(entries.find(last.slot, last.sequence, 10).0.len() <= 10);
            assert!(entries.last_of_each().len() <= entries.len());
        }
        if let Ok(bloom) = Bloom::open(value) {
            for bloom_bytes in [0, 64, 4032, 4096, u32::MAX] {
                let _ = bloom.admits(7, 1, bloom_bytes);
                assert!(locate_bloom_block(7, 1, bloom_bytes).is_none_or(|place| place.byte < 63 * 64));
            }
        }
    }
}

fn log_bytes(data: &[u8]) {
    let middle = data.len() / 2;
    let parts = [&data[..middle], &data[middle..]];
    for verify in [false, true] {
        if let Ok(window) = disk::build(77, &parts, verify, &[]) {
            for pair in &window.pairs {
                check_value(&pair.key, &pair.value).expect("our own value");
                if let Ok(entries) = disk::transaction_entries(&pair.value) {
                    let _ = checkpoint::advance(None, &entries.collect::<Vec<_>>());
                }
            }
        }
    }
}
