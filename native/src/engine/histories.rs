//! Bindings that recognize history topics, and reserve their names.
use super::Engine;
use crate::errors::to_py;
use pyo3::prelude::*;
use sprawl_core::log::{Topic, history_write_error, name_hash};

#[pymethods]
impl Engine {
    fn is_history_topic(&self, name: &str) -> bool {
        let inner = self.lock();
        let topics = inner.edge.log.topics();
        let found = topics.find(name.as_bytes(), name_hash(name.as_bytes()));
        found.map(|index| topics.get(index)).is_some_and(Topic::is_history)
    }

    fn has_history_owner(&self, topic: &str) -> bool {
        self.lock().edge.log.topics().histories.has_owner(topic.as_bytes())
    }

    fn add_history_owner(&self, topic: &str) {
        self.lock().edge.log.storage.topics.histories.add_owner(topic.as_bytes());
    }

    fn remove_history_owner(&self, topic: &str) {
        self.lock().edge.log.storage.topics.histories.remove_owner(topic.as_bytes());
    }

    fn reject_history_topic(&self, name: &str, location: &str) -> PyResult<()> {
        let is_missing = self.lock().edge.log.topic(name.as_bytes()).is_none();
        if self.is_history_topic(name) || (is_missing && self.has_history_owner(name)) {
            return Err(to_py(history_write_error(name).at(location.to_owned())));
        }
        Ok(())
    }

    fn abandoned_histories(&self) -> Vec<String> {
        self.lock().edge.log.abandoned_histories().map(str::to_owned).collect()
    }
}
