//! Recognizes the topics that the broker writes as job histories. See `docs/reference/jobs.md#history`.
//!
//! A tagged setting decides, because an application's own topic may have such a name too.

use super::tagged::TaggedValue;
use super::{Config, Topic, Topics};
use crate::problem::{Code, Problem};
use hashbrown::HashMap;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The suffix that a history topic adds to the name of its subscription.
pub(crate) const HISTORY_SUFFIX: &str = ".history";
/// The header that marks a history record, and has the name of its outcome.
pub const OUTCOME_HEADER: &[u8] = b"history-outcome";
/// The tagged setting of a history.
const HISTORY_SETTING: &str = "$history";
/// The tagged setting of a mirror that has a history's name, but has imported an application's messages.
const SHARED_SETTING: &str = "$shared_history";

/// The index of the histories, and the names that subscriptions have reserved for theirs.
#[derive(Default)]
pub struct Histories {
    /// The topics that are histories, including deleted ones that are not yet purged.
    pub(in crate::log) indexes: BTreeSet<u32>,
    /// The number of subscriptions that write to each topic name.
    owners: HashMap<Box<[u8]>, u32>,
}

impl Histories {
    /// Reserves a topic name for a subscription, on any node, whose history is on.
    pub fn add_owner(&mut self, topic: &[u8]) {
        *self.owners.entry(topic.into()).or_default() += 1;
    }

    /// Undoes one call of [`Histories::add_owner`].
    pub fn remove_owner(&mut self, topic: &[u8]) {
        match self.owners.get_mut(topic) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(self.owners.remove(topic)),
        }
    }

    /// Returns true if a subscription writes its history to this topic name.
    #[must_use]
    pub fn has_owner(&self, topic: &[u8]) -> bool {
        self.owners.contains_key(topic)
    }
}

/// Returns the error for a client that writes to the history `topic`.
#[cold]
#[inline(never)]
#[must_use]
pub fn history_write_error(topic: &str) -> Problem {
    let owner = topic.rsplit_once('.').map_or(topic, |(owner, _)| owner);
    let detail = format!(
        "topic {topic} is the job history of subscription {owner}, and only the broker writes to it; \
         use another name, or turn that history off and delete the topic"
    );
    Problem::new(Code::InvalidTopic, detail)
}

impl Config {
    /// Returns true if these are the settings of a history.
    #[inline]
    #[must_use]
    pub fn is_history(&self) -> bool {
        self.tagged.as_ref().is_some_and(|it| it.0.contains_key(HISTORY_SETTING))
    }

    /// Returns the settings of a mirror with a history's name after an import, if they change.
    ///
    /// It is a history for as long as it has imported nothing but history records.
    pub(crate) fn after_history_import(&self, has_other_records: bool) -> Option<Self> {
        let is_shared = self.tagged.as_ref().is_some_and(|it| it.0.contains_key(SHARED_SETTING));
        if is_shared || (self.is_history() && !has_other_records) {
            return None;
        }
        let mut tagged = self.tagged.as_deref().cloned().unwrap_or_default();
        tagged.0.remove(HISTORY_SETTING);
        let setting = if has_other_records { SHARED_SETTING } else { HISTORY_SETTING };
        tagged.0.insert(setting.into(), TaggedValue::Boolean(true));
        Some(Self { tagged: Some(Arc::new(tagged)), ..self.clone() })
    }
}

impl Topic {
    /// Returns true if the topic is a job history.
    #[inline]
    #[must_use]
    pub fn is_history(&self) -> bool {
        self.config.as_deref().is_some_and(Config::is_history)
    }

    /// Returns true if the topic is a history that a read of `pattern` skips, although it matches.
    #[inline]
    pub fn is_history_hidden_from(&self, pattern: &str) -> bool {
        self.is_history() && !pattern.ends_with(HISTORY_SUFFIX) && pattern.as_bytes() != &*self.name
    }
}

impl Topics {
    /// Iterates over the indexes of the live histories.
    pub fn live_histories(&self) -> impl Iterator<Item = u32> + '_ {
        self.histories.indexes.iter().copied().filter(|index| self.get(*index).deleted_ns == 0)
    }

    /// Returns true if any topic is a history.
    #[inline]
    #[must_use]
    pub fn has_histories(&self) -> bool {
        !self.histories.indexes.is_empty()
    }

    /// Replaces a topic's settings.
    pub(crate) fn set_config(&mut self, index: u32, config: Option<Box<Config>>) {
        self.get_mut(index).config = config;
        if self.get(index).is_history() {
            self.histories.indexes.insert(index);
        } else {
            self.histories.indexes.remove(&index);
        }
    }
}
