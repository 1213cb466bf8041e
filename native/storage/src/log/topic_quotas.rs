//! Measures topics for the partition and storage quotas.
//!
//! Each second, a node measures the stale topics and the next `SWEEP_PARTITIONS` other partitions,
//! which shows the effect of retention and leader changes on idle topics.

use super::topics::quota_table::{Attribution, Footprint, may_hold_dead_letters};
use super::topics::{Topics, name_hash};
use super::{Config, Log, TaggedValue};
use crate::ids::{has_outcome_suffix, original_name};
use crate::problem::Problem;

/// The partitions that each periodic measurement visits besides those of changed topics. This
/// detects retention, compaction and leader changes in idle topics.
const SWEEP_PARTITIONS: u64 = 8_192;

/// The tagged setting that makes a dead-letter topic count against every quota that covers its name.
const COUNTS_BY_NAME_SETTING: &str = "$counts_by_name";
/// The tagged setting with the comma-separated [`Attribution::charged_topics`].
const CHARGED_TOPICS_SETTING: &str = "$charged_topics";

fn tagged<'a>(config: Option<&'a Config>, name: &str) -> Option<&'a TaggedValue> {
    config?.tagged.as_ref()?.0.get(name)
}

fn charged_topics(config: Option<&Config>) -> &str {
    match tagged(config, CHARGED_TOPICS_SETTING) {
        Some(TaggedValue::Text(text)) => text,
        _ => "",
    }
}

fn split(list: &str) -> Vec<String> {
    list.split_terminator(',').map(str::to_owned).collect()
}

impl Topics {
    /// Returns the comma-separated names and patterns whose quotas pay for a live topic.
    #[must_use]
    pub fn charged_topics(&self, name: &[u8]) -> &str {
        let topics = self;
        charged_topics(topics.find(name, name_hash(name)).and_then(|at| topics.get(at).config.as_deref()))
    }
}

impl Log {
    /// Updates the usage of the quotas. Call this periodically.
    pub fn sweep_quota_usage(&mut self) {
        self.storage.topics.quotas.mark_next_stale(SWEEP_PARTITIONS);
        self.measure_stale_topics();
    }

    /// Updates the usage of the quotas whose topics have changed.
    pub fn measure_stale_topics(&mut self) {
        while let Some(index) = self.storage.topics.quotas.pop_stale() {
            let topic = self.storage.topics.get(index);
            let count = topic.handles.as_slice().len() as u32;
            // A user cannot delete a topic outside its patterns, so the broker's one partition is free.
            let mut counts_partitions = true;
            if may_hold_dead_letters(&topic.name) {
                let name = topic.name.to_vec();
                let attribution = Attribution {
                    sources: self.quota_sources(&name, Some(index), topic.config.as_deref()),
                    charged_topics: split(charged_topics(topic.config.as_deref())),
                };
                let is_named = self.storage.topics.quotas.reassign_topic(index, &name, &attribution);
                counts_partitions = is_named || count > 1;
            }
            let (topics, partitions) = (&mut self.storage.topics, &self.storage.partitions);
            let topic = topics.get(index);
            let handles = topic.handles.as_slice();
            let led = handles.iter().filter(|handle| self.replication.leadership.leads(**handle, partitions));
            let footprint = Footprint {
                partitions: if topic.deleted_ns == 0 && counts_partitions { count.into() } else { 0 },
                bytes: if topic.is_purged() { 0 } else { led.map(|handle| partitions[*handle].bytes).sum() },
            };
            topics.quotas.record(index, footprint);
        }
    }

    /// Checks that a topic may have `count` partitions, once other topics have those in `reserved`.
    ///
    /// # Errors
    /// `too_many_requests`.
    pub fn admit_partitions(
        &mut self,
        name: &[u8],
        count: u32,
        reserved: &[(String, u32)],
    ) -> Result<(), Problem> {
        let topics = &self.storage.topics;
        let config = topics.find(name, name_hash(name)).and_then(|at| topics.get(at).config.clone());
        self.admit_partitions_with(name, config.as_deref(), count, reserved)
    }

    /// Like [`Log::admit_partitions`], for a topic that will have the settings `config`.
    pub(super) fn admit_partitions_with(
        &mut self,
        name: &[u8],
        config: Option<&Config>,
        count: u32,
        reserved: &[(String, u32)],
    ) -> Result<(), Problem> {
        let charged = if count > 1 { charged_topics(config) } else { "" };
        if charged.is_empty() && !self.storage.topics.quotas.limits_partitions(name) {
            return Ok(());
        }
        self.measure_stale_topics();
        let topics = &self.storage.topics;
        let added = |name: &[u8], count: u32| {
            let current =
                topics.find(name, name_hash(name)).map_or(0, |at| topics.get(at).handles.as_slice().len());
            u64::from(count).saturating_sub(current as u64)
        };
        if added(name, count) == 0 {
            return Ok(());
        }
        let reserved: Vec<_> = reserved
            .iter()
            .map(|(other, count)| (other.as_bytes(), added(other.as_bytes(), *count)))
            .collect();
        let index = topics.find(name, name_hash(name));
        let sources = self.quota_sources(name, index, config);
        let attribution = Attribution { sources, charged_topics: split(charged) };
        topics.quotas.admit_partitions(name, index, &attribution, count.into(), &reserved)
    }

    /// Returns the sources that decide whose quota a dead-letter topic counts against.
    ///
    /// There are none if only its name decides, because a user has added partitions to it.
    fn quota_sources(&self, name: &[u8], index: Option<u32>, config: Option<&Config>) -> Vec<String> {
        let counts_by_name = tagged(config, COUNTS_BY_NAME_SETTING).is_some();
        if counts_by_name || !has_outcome_suffix(name) {
            return Vec::new();
        }
        let stored = self.storage.topics.stored_dead_letter_sources_at(index);
        let sources = stored.chain(self.dead_letters.declared(name));
        sources.filter(|it| original_name(it.as_bytes()) != original_name(name)).map(str::to_owned).collect()
    }
}
