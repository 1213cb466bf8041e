//! The features that depend on the versions of the cluster's members.

/// A feature, as the level that introduced it. `sprawl/common/features.py` lists and describes them all.
/// Each feature that the engine checks is an associated constant of this type.
#[derive(Clone, Copy)]
pub struct Feature(pub u64);

impl Feature {
    /// Messages and queued outcomes name the publisher of their job.
    pub const JOB_PUBLISHERS: Self = Self(14);
    /// Queued outcomes and history records name the task of their job.
    pub const TASK_NAMES: Self = Self(14);
    /// A replacement also withdraws its job's redriven copies, and its message in another partition.
    pub const REMOTE_REPLACEMENTS: Self = Self(14);
    /// A receive from a FIFO queue leases several messages of one group.
    pub const FIFO_BATCHES: Self = Self(14);
}

/// The features that the cluster's oldest member allows.
#[derive(Default)]
pub struct Features {
    /// Whether the `quorum` level is enabled: all members support it, and nodes that do not can no
    /// longer join.
    pub is_quorum_enabled: bool,
    /// Whether a client requested `quorum` before it was enabled.
    pub misses_quorum: bool,
    /// The lowest level of any member, or a standalone node's own. `None` allows every feature, for
    /// a log outside a node. It never falls, because the cluster admits no member
    /// below it.
    pub common_level: Option<u64>,
}

impl Features {
    /// Returns whether every member supports `feature`.
    pub fn supports(&self, feature: Feature) -> bool {
        self.common_level.is_none_or(|level| level >= feature.0)
    }

    /// Returns whether every member can serve a [`RemoteRequest`].
    pub fn replaces_remotely(&self) -> bool {
        self.supports(Feature::REMOTE_REPLACEMENTS)
    }
}
