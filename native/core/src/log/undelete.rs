//! Restores deleted topics within their grace period.
//!
//! A topic whose name was reused can be restored under the name that [`ids::restored_name`] builds.
//! Both names hash to the same slots and all tiers address data by topic id, so one topic record
//! does it and no message moves.

use super::Log;
use crate::ids;
use crate::limits::TOPIC_BYTES_MAX;
use crate::problem::{Code, Problem};

impl Log {
    /// Restores the most recently deleted topic of this name. Returns `false` if there is none or
    /// the name is in use.
    pub fn undelete_topic(&mut self, name: &[u8]) -> bool {
        self.undelete(name, None, false).is_ok()
    }

    /// Restores the deleted topic `topic_id`, by default the one of this name that was deleted
    /// last, and returns its index. With `may_rename`, a topic whose name is in use gets another
    /// name.
    ///
    /// # Errors
    /// `topic_not_found` if no such topic is within its grace period, `topic_conflict` if the name
    /// is in use.
    pub fn undelete(&mut self, name: &[u8], topic_id: Option<u64>, may_rename: bool) -> Result<u32, Problem> {
        let index = self.find_deleted(name, topic_id)?;
        let name = self.choose_name(name, self.topics.get(index).id, may_rename)?;
        self.note_change(index);
        self.topics.rename(index, &name);
        self.topics.unhide(index);
        self.hidden.retain(|at| *at != index);
        self.record_topic(index, self.last_ns);
        self.count_as_live(index);
        if self.is_pinned(index) {
            self.trim(index, self.pinned_bytes_max().saturating_sub(self.pinned_bytes));
            self.pinned_bytes += self.held_bytes(index);
        }
        if self.topics.get(index).config().has_retention() && !self.retained.contains(&index) {
            self.retained.push(index);
        }
        // Streams that were opened after the deletion do not have the topic yet.
        self.new_topics.push(index);
        self.wake_all(index);
        Ok(index)
    }

    /// Lists the deleted topics with this name, or the one with `topic_id`.
    pub(super) fn deleted_topics<'a>(
        &'a self,
        name: &'a [u8],
        topic_id: Option<u64>,
    ) -> impl Iterator<Item = u32> + 'a {
        self.hidden.iter().copied().filter(move |index| {
            let topic = self.topics.get(*index);
            match topic_id {
                Some(id) => {
                    topic.id == id && (*topic.name == *name || ids::original_name(&topic.name) == name)
                }
                None => *topic.name == *name,
            }
        })
    }

    fn find_deleted(&self, name: &[u8], topic_id: Option<u64>) -> Result<u32, Problem> {
        let deleted = self.deleted_topics(name, topic_id).map(|index| (index, self.topics.get(index)));
        let restorable = deleted.filter(|(_, topic)| !topic.is_purged());
        let newest = restorable.max_by_key(|(_, topic)| (topic.deleted_ns, topic.created_ns));
        newest.map(|(index, _)| index).filter(|index| !self.may_be_purged(*index)).ok_or_else(|| {
            let name = String::from_utf8_lossy(name);
            let with_id = topic_id.map(|id| format!(" with id {}", id_text(id))).unwrap_or_default();
            let detail = format!(
                "no topic {name}{with_id} was deleted within the grace period, or it has been purged"
            );
            Problem::new(Code::TopicNotFound, detail)
        })
    }

    fn choose_name(&mut self, name: &[u8], topic_id: u64, may_rename: bool) -> Result<Vec<u8>, Problem> {
        if self.topic(name).is_none() {
            return Ok(name.to_vec());
        }
        let other = ids::restored_name(name, topic_id);
        let is_available = other.len() <= TOPIC_BYTES_MAX && self.topic(&other).is_none();
        if is_available && may_rename {
            return Ok(other);
        }
        let (name, other, id) =
            (String::from_utf8_lossy(name), String::from_utf8_lossy(&other), id_text(topic_id));
        let advice = if is_available {
            format!("retry with rename=true (sprawlctl: --rename) to restore it as {other} and keep both")
        } else {
            format!(
                "{other} is in use or longer than {TOPIC_BYTES_MAX} bytes, so save and delete the current topic, then \
                 retry with topic_id={id}"
            )
        };
        let detail =
            format!("cannot undelete topic {name} (id {id}): another topic now has that name; {advice}");
        Err(Problem::new(Code::TopicConflict, detail))
    }
}

fn id_text(topic_id: u64) -> String {
    String::from_utf8_lossy(&ids::topic_id_text(topic_id)).into_owned()
}
