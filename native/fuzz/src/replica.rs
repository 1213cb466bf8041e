//! Fuzzes replication messages, with and without valid checksums. A node must not panic, and must
//! be able to recover whatever it accepted.
use sprawl_core::disk;
use sprawl_core::envelope::{ENVELOPE_LEN, Envelope};
use sprawl_core::ids::slot_of;
use sprawl_core::log::AssignedRole;
use sprawl_core::log::{Log, NewRecord, Options, Setup, TopicRecord};
use sprawl_core::slot_table::{SlotEntry, SlotTable};
use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

const NOW: i64 = 1_700_000_000_000_000_000;
const MEMORY: usize = 1 << 18;
const RUN_LEN: usize = 32;
const STEP_LEN: usize = 3;
/// The section of a window with the states of topics.
const SNAPSHOT: u8 = 4;

/// Flags in a step's first byte. Its low bits select the peer (0 or 2).
const RESEALED: u8 = 1 << 7;
const SYNCED: u8 = 1 << 6;
const LOST: u8 = 1 << 5;
const SEALED: u8 = 1 << 4;

/// Runs a series of steps, each a flag byte, a little-endian u16 length and a message.
///
/// This node is the second of three and leads topic `two`. The first leads topic `one` and slot 0.
pub fn run(data: &[u8]) {
    let mut log = start();
    let (mut rest, mut disk, mut committed) = (data, Vec::new(), BTreeMap::new());
    while let Some((&[act, low, high], behind)) = rest.split_first_chunk::<STEP_LEN>() {
        let (message, behind) =
            behind.split_at(behind.len().min(usize::from(u16::from_le_bytes([low, high]))));
        rest = behind;
        let peer = u16::from(act & 2);
        let mut message = message.to_vec();
        if act & RESEALED != 0 {
            reseal(&mut message);
        }
        if let Ok(outcome) = log.handle_message(peer, &message, NOW) {
            assert!(outcome.faults.len() <= message.len() / RUN_LEN);
        }
        log.take_subscription_records();
        if act & LOST != 0 {
            log.replication.lose_peer(peer);
        }
        if act & SYNCED != 0 {
            sync(&mut log, &mut disk);
        }
        if act & SEALED != 0 {
            seal(&mut log);
        }
        for peer in [0, 2] {
            let _ = log.replication.build_position_report(peer);
            log.replication.build_ack(peer);
            log.replication.feed(peer, 4_096, &log.storage.memory);
            log.replication.committed(peer);
            log.replication.take_disk_reads(peer);
        }
        for stand in log.replication.positions() {
            assert!(stand.committed <= stand.end && stand.synced <= stand.end, "{stand:?}");
            let before = committed.insert(stand.slot, stand.committed).unwrap_or_default();
            assert!(before <= stand.committed, "{stand:?} after {before}");
        }
        assert!(log.storage.memory.ring().bytes_allocated() <= MEMORY);
    }
    // Peer messages must not prevent local publishes.
    let two = log.topic(b"two").expect("it was made at the start");
    log.publish(two, &NewRecord { value: b"v", ..NewRecord::default() }, &Options::default(), NOW)
        .expect("peers cannot block this publish");
    sync(&mut log, &mut disk);
    seal(&mut log);
    request_restart(&disk);
}

static SLOTS: LazyLock<Arc<SlotTable>> = LazyLock::new(|| {
    let own = slot_of(b"two", 0);
    let entry =
        |slot| SlotEntry { leader: u16::from(slot == own), epoch: 3, replicas: vec![0, 1, 2], in_sync: 7 };
    let members = ["a", "b", "c"].map(Box::from).to_vec();
    Arc::new(SlotTable::new(members, &(0..4096).map(entry).collect::<Vec<_>>(), 1).expect("a table"))
});

fn empty() -> Log {
    let setup = Setup {
        memory_bytes_max: MEMORY,
        chunk_bytes: MEMORY / 16,
        dedup_keys_max: 8,
        topics_max: 16,
        seed: 1,
        auto_create: true,
        delete_grace_s: 1,
        disk_lsn: Some(0),
    };
    let mut log = Log::new(setup, Arc::clone(&SLOTS));
    log.set_slots(Arc::clone(&SLOTS), "b");
    log.replication.set_copies(3);
    log.replication.features.is_quorum_enabled = true;
    log
}

fn start() -> Log {
    let mut log = empty();
    log.replicate(&[(0, 3), (slot_of(b"one", 0), 3)], &AssignedRole::Follow(0), NOW);
    log.replicate(&[(slot_of(b"two", 0), 3)], &AssignedRole::Lead(&[(0, true), (2, true)]), NOW);
    log.topic_to_publish(b"two", NOW).expect("this node leads its slot");
    log
}

fn sync(log: &mut Log, disk: &mut Vec<u8>) {
    log.end_tick(NOW);
    while let Some(taken) = log.storage.disk.take_commit(u64::MAX, &log.storage.memory) {
        taken.slices.iter().for_each(|slice| disk.extend_from_slice(slice));
        log.synced(taken.end_lsn, taken.mark);
    }
}

fn seal(log: &mut Log) {
    while let Some(window) = log.storage.window(1, &log.replication) {
        let parts: Vec<&[u8]> = window.slices.iter().map(|slice| &**slice).collect();
        let sealed =
            disk::seal(window.first_lsn, &parts, &window.keyed).expect("what a node stored, it seals");
        for pair in sealed.pairs.iter().filter(|pair| pair.key[8] == SNAPSHOT) {
            for (key, state) in disk::state_entries(&pair.value).expect("our own value") {
                let is_topic = TopicRecord::has_key(key);
                assert!(!is_topic || TopicRecord::decode(key, state.unwrap_or_default()).is_some());
            }
        }
        log.window_sealed(window.end_lsn);
    }
}

fn request_restart(disk: &[u8]) {
    let mut log = empty();
    log.storage.finish_restore(&[], &[], &log.replication);
    let slots = [0, slot_of(b"one", 0), slot_of(b"two", 0)].map(|slot| (slot, 0));
    log.replicate(&slots, &AssignedRole::Rest, NOW);
    log.replay(disk, false).expect("what a node has stored, it can read");
}

/// Fixes up the checksums of a message's envelopes so that they pass verification.
fn reseal(message: &mut [u8]) {
    let mut at = 4;
    while let Some(length) = message.get(at + 20..at + 24) {
        let length = u32::from_le_bytes(length.try_into().expect("four bytes")) as usize;
        at += RUN_LEN;
        let end = message.len().min(at.saturating_add(length));
        while let Ok(Some((envelope, length))) = Envelope::parse(&message[at.min(end)..end]) {
            let Some(bytes) = message[..end].get_mut(at..at + length) else { break };
            if let Some(batch) = bytes.get_mut(ENVELOPE_LEN..).filter(|batch| batch.len() > 21) {
                let counted = (batch.len() - 12) as i32;
                batch[8..12].copy_from_slice(&counted.to_be_bytes());
                let sum = crc32c::crc32c(&batch[21..]);
                batch[17..21].copy_from_slice(&sum.to_be_bytes());
            }
            envelope.seal(bytes);
            at += length;
        }
        at = end;
    }
}
