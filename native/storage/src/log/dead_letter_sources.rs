//! The topics and patterns from which each default dead-letter topic or history topic receives messages.
//!
//! Access to a dead-letter topic depends on them; see `sprawl/broker/dead_letters/protection.py`.
//! They come from the subscriptions that exist, and from the topic's record, which outlives those.
//!
//! A pattern that does not end in `.dead` skips such a topic unless it also covers the sources.
//! The caller makes no difference, because the consumers of a subscription share its messages.

use super::topics::{Topic, Topics, name_hash};
use super::{Log, TaggedValue};
use crate::access::SourceTopics;
use crate::ids::{has_outcome_suffix, original_name, pattern_covers, valid_topic};
use crate::problem::{Code, Problem};
use crate::trie::pattern_matches;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

/// The tagged setting that stores the sources, separated by commas.
const DEAD_LETTER_SOURCES_SETTING: &str = "$dead_letter_sources";

/// The sources according to the subscriptions that exist.
#[derive(Default)]
pub struct DeadLetterSources {
    /// Whether dead-letter topics are protected. They are not without authentication.
    pub is_enabled: bool,
    /// A source is repeated once for each time that it was added.
    by_topic: BTreeMap<Box<[u8]>, Vec<String>>,
    /// The sources that the imports into each mirror topic wait for. The driver takes and stores them.
    pub awaited: BTreeMap<String, BTreeSet<String>>,
}

impl DeadLetterSources {
    /// Adds the topics of a subscription.
    pub fn add(&mut self, topic: &[u8], sources: Vec<String>) {
        self.by_topic.entry(topic.into()).or_default().extend(sources);
    }

    /// Returns the topics and patterns of the subscriptions that send dead letters to `topic`.
    pub(super) fn declared(&self, topic: &[u8]) -> impl Iterator<Item = &str> + use<'_> {
        self.by_topic.get(original_name(topic)).into_iter().flatten().map(String::as_str)
    }

    /// Undoes one call of [`DeadLetterSources::add`].
    pub fn remove(&mut self, topic: &[u8], sources: &[String]) {
        let Some(known) = self.by_topic.get_mut(topic) else { return };
        for source in sources {
            if let Some(at) = known.iter().position(|it| it == source) {
                known.swap_remove(at);
            }
        }
        if known.is_empty() {
            self.by_topic.remove(topic);
        }
    }

    /// Delays an import of dead letters or history records until the topic's record has their sources.
    ///
    /// # Errors
    /// `no_leader`, after which the copier retries.
    pub(super) fn require_stored_sources(
        &mut self,
        index: u32,
        origins: &BTreeSet<(Vec<u8>, Vec<u8>)>,
        topics: &Topics,
    ) -> Result<(), Problem> {
        if !self.is_enabled {
            return Ok(());
        }
        let name = topics.get(index).name_str();
        let is_stored = |source: &[u8]| {
            topics.stored_dead_letter_sources_at(Some(index)).any(|it| pattern_covers(it.as_bytes(), source))
        };
        let missing: BTreeSet<String> = origins
            .iter()
            .filter(|(target, source)| {
                target == original_name(name.as_bytes()) && valid_topic(source).is_ok()
            })
            .map(|(_, source)| original_name(source))
            // No pattern covers an internal topic.
            .filter(|source| {
                valid_topic(source).is_ok() && pattern_covers(b">", source) && !is_stored(source)
            })
            .map(|source| String::from_utf8_lossy(source).into_owned())
            .collect();
        if missing.is_empty() {
            return Ok(());
        }
        let name = name.to_owned();
        let detail =
            format!("topic {name} is being protected for the sources of these records; retry the import");
        self.awaited.entry(name).or_default().extend(missing);
        Err(Problem::new(Code::NoLeader, detail))
    }
}

impl Topics {
    /// Returns the sources in the record of the topic with this index, which may be deleted.
    pub(super) fn stored_dead_letter_sources_at(&self, index: Option<u32>) -> impl Iterator<Item = &str> {
        let found = index.map(|index| self.get(index));
        let tagged = found.and_then(|it| it.config.as_ref()?.tagged.as_ref());
        let text = match tagged.and_then(|it| it.0.get(DEAD_LETTER_SOURCES_SETTING)) {
            Some(TaggedValue::Text(text)) => text.as_str(),
            _ => "",
        };
        text.split_terminator(',')
    }

    /// Returns the sources in the record of a live topic.
    pub fn stored_dead_letter_sources(&self, topic: &[u8]) -> impl Iterator<Item = &str> + use<'_> {
        self.stored_dead_letter_sources_at(self.find(topic, name_hash(topic)))
    }
}

impl Log {
    /// Returns true if a read of `patterns` must skip the messages of a topic that one of them matches.
    ///
    /// Patterns skip a history unless they end in `.history`, and the dead letters of sources that they do
    /// not cover. This does not depend on the caller, because the consumers of a subscription share its messages.
    #[inline]
    pub fn hides_from_patterns(&self, patterns: &[impl AsRef<str>], topic: u32) -> bool {
        self.may_hide_topics() && {
            let topic = self.topics().get(topic);
            has_outcome_suffix(&topic.name) && self.hides_outcomes(patterns, topic)
        }
    }

    /// Returns false if [`Log::hides_from_patterns`] is false for every topic.
    #[inline]
    pub fn may_hide_topics(&self) -> bool {
        self.dead_letters.is_enabled || self.topics().has_histories()
    }

    #[cold]
    fn hides_outcomes(&self, patterns: &[impl AsRef<str>], topic: &Topic) -> bool {
        let selects = |pattern: &str| {
            let matches = |name| pattern_matches(pattern.as_bytes(), name);
            !topic.is_history_hidden_from(pattern)
                && (matches(&topic.name) || matches(original_name(&topic.name)))
        };
        (topic.is_history() && !patterns.iter().any(|pattern| selects(pattern.as_ref())))
            || (self.dead_letters.is_enabled && !self.covers_sources(patterns, &topic.name))
    }

    fn covers_sources(&self, patterns: &[impl AsRef<str>], topic: &[u8]) -> bool {
        let patterns = || patterns.iter().map(|pattern| pattern.as_ref().as_bytes());
        // The caller's rights were checked for the topics that such a pattern matches.
        let is_named = |name: &[u8]| {
            let matches = |it| pattern_matches(it, name) || pattern_matches(it, original_name(name));
            patterns().any(|it| has_outcome_suffix(it) && matches(it))
        };
        self.allows_sources(topic, is_named, |source| patterns().any(|it| pattern_covers(it, source)))
    }
}

impl SourceTopics for Log {
    /// For a pattern that ends in `.dead`, these are the dead-letter topics that it matches. Any other
    /// pattern needs none, because it [skips](Log::hides_from_patterns) what it does not cover.
    fn dead_letter_sources<'a>(&'a self, topic: &'a [u8]) -> Vec<&'a str> {
        if !self.dead_letters.is_enabled || !has_outcome_suffix(topic) {
            return Vec::new();
        }
        if let Some(wildcard) = memchr::memchr(b'*', topic) {
            // A read of the pattern also receives the topics that are created later.
            let prefix = &topic[..wildcard];
            let later =
                self.dead_letters.by_topic.range::<[u8], _>((Bound::Included(prefix), Bound::Unbounded));
            let declared = later.map(|(name, _)| &**name).take_while(|name| name.starts_with(prefix));
            let declared = declared.filter(|name| pattern_matches(topic, name));
            let existing = self.topics().matching(topic).map(|index| self.topics().get(index).name_str());
            return declared.filter_map(|name| std::str::from_utf8(name).ok()).chain(existing).collect();
        }
        self.dead_letters.declared(topic).chain(self.topics().stored_dead_letter_sources(topic)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::{Config, Setup};
    use crate::slot_table::SlotTable;
    use std::sync::Arc;

    #[test]
    fn rejected_imports_into_one_topic_keep_all_their_sources() {
        let setup = Setup {
            memory_bytes_max: 1 << 20,
            chunk_bytes: 1 << 16,
            dedup_keys_max: 10,
            topics_max: 10,
            seed: 1,
            auto_create: false,
            delete_grace_s: 1,
            disk_lsn: None,
        };
        let mut log = Log::new(setup, Arc::new(SlotTable::single("n", 1).unwrap()));
        log.dead_letters.is_enabled = true;
        log.put_topic(b"billing.dead", &Config::default(), 1).unwrap();
        let topic = log.topic(b"billing.dead").unwrap();
        for source in ["cards", "refunds"] {
            let origins = BTreeSet::from([(b"billing.dead".to_vec(), source.as_bytes().to_vec())]);
            assert!(log.dead_letters.require_stored_sources(topic, &origins, &log.storage.topics).is_err());
        }
        assert_eq!(
            log.dead_letters.awaited["billing.dead"],
            BTreeSet::from(["cards", "refunds"].map(String::from))
        );
    }
}
