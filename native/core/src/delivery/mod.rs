//! Subscriptions: records are given to consumers until each is settled.
//!
//! In: the log, what consumers say, the time. Out: messages with ack ids, and states that outlive the node. Read in this
//! order: `progress` (one partition, no bytes), `leases` (what another leader needs beside it), `ack_id` (what a consumer holds),
//! `acks` (what it sends), `subscription` (all partitions, over the log). Design: `docs/design/delivery.md`.

pub mod ack_id;
pub mod acks;
mod leases;
pub(crate) mod leb;
mod line;
pub mod progress;
mod scope;
pub mod subscription;
