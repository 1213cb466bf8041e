//! The features that depend on the versions of the cluster's members.

/// The features that the cluster's oldest member allows.
#[derive(Default)]
pub struct Features {
    /// Whether the `quorum` level is enabled: all members support it, and nodes that do not can no
    /// longer join.
    pub is_quorum_enabled: bool,
    /// Whether a client requested `quorum` before it was enabled.
    pub misses_quorum: bool,
    /// Whether a member of the cluster is below feature level 9. It cannot read extended batches,
    /// envelope flags or a topic's Kafka settings, and ignores replicated start offsets. Once this is
    /// false it stays false, because the cluster then admits no such member.
    pub has_members_below_level_9: bool,
    /// Whether a member is below feature level 10. It cannot read progress pages. This also stays
    /// false once it is false.
    pub has_members_below_level_10: bool,
}
