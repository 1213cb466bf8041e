//! Delivers records to the consumers of a subscription until each one is settled.
//!
//! A record is *settled* once it needs no further delivery: it was acknowledged, dead-lettered,
//! filtered out or lost. Start with `progress`, the state machine for one partition, then read
//! `subscription`, which connects it to the log, and `consumers`, which serves pulls and acks.
//! See `docs/design/delivery.md`.

pub mod ack_id;
pub mod ack_request;
mod bounded_map;
pub mod consumers;
pub mod dead_letters;
mod delay_schedule;
mod due_index;
mod fields;
mod filter_history;
pub mod job_stats;
pub mod key_limits;
pub mod key_rates;
mod lease_record;
mod offset_bitmap;
pub mod outcomes;
pub mod progress;
mod ready_queue;
pub mod record_read;
mod shard_scope;
pub mod subscription;
pub mod task_stats;

/// The shortest lease that a consumer can request.
pub const LEASE_S_MIN: f64 = 0.1;
