//! Whether the local replicas are current, and how a follower confirms a commit ahead of its leader.
use super::Replicas;
use pyo3::prelude::*;
use sprawl_core::limits::SLOTS_COUNT;
use sprawl_core::log::{Confirmation, LeaderEnd};

type PyLeaderEnd = (u16, u32, u64);

fn leader_ends(ends: Vec<PyLeaderEnd>) -> impl Iterator<Item = LeaderEnd> {
    ends.into_iter().map(|(slot, epoch, end)| LeaderEnd { slot, epoch, end })
}

/// Iterates over the slots of a little-endian bitset.
fn slots_in(bits: &[u8]) -> impl Iterator<Item = u16> + '_ {
    let bytes = (0_u16..).zip(bits).take(SLOTS_COUNT / 8).filter(|(_, byte)| **byte != 0);
    bytes.flat_map(|(at, &byte)| {
        (0..8_u16).filter(move |bit| byte >> bit & 1 == 1).map(move |bit| at * 8 + bit)
    })
}

#[pymethods]
impl Replicas {
    fn uncommitted_ends(&self, slots: &[u8]) -> Vec<PyLeaderEnd> {
        let ends = self.lock().edge.log.uncommitted_ends(slots_in(slots)).unwrap_or_default();
        ends.into_iter().map(|end| (end.slot, end.epoch, end.end)).collect()
    }

    fn has_synced_as_leader(&self, ends: Vec<PyLeaderEnd>) -> bool {
        let replication = &self.lock().edge.log.replication;
        leader_ends(ends).all(|end| replication.has_synced_as_leader(end))
    }

    fn can_confirm_commits(&self, slots: &[u8]) -> bool {
        let replication = &self.lock().edge.log.replication;
        slots_in(slots).all(|slot| replication.can_confirm_commits(slot))
    }

    fn confirm_commit(&self, ends: Vec<PyLeaderEnd>) -> &'static str {
        let replication = &self.lock().edge.log.replication;
        match leader_ends(ends).map(|end| replication.confirm_commit(end)).min() {
            Some(Confirmation::Unknown) => "unknown",
            Some(Confirmation::AwaitsLeader) => "awaits_leader",
            Some(Confirmation::AwaitsFsync) => "awaits_fsync",
            Some(Confirmation::Committed) | None => "committed",
        }
    }

    #[getter]
    fn is_in_sync(&self) -> bool {
        self.lock().edge.log.replication.is_in_sync()
    }

    #[getter]
    fn is_caught_up(&self) -> bool {
        self.lock().edge.log.replication.is_in_sync_with_metadata()
    }
}
