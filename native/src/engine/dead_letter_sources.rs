//! Bindings of the sources that protect dead-letter topics.
use super::Engine;
use pyo3::prelude::*;

#[pymethods]
impl Engine {
    fn protect_dead_letters(&self) {
        self.lock().edge.log.dead_letters.is_enabled = true;
    }

    fn add_dead_letter_sources(&self, topic: &str, sources: Vec<String>) {
        self.lock().edge.log.dead_letters.add(topic.as_bytes(), sources);
    }

    #[allow(clippy::needless_pass_by_value)] // PyO3 extracts an owned list
    fn remove_dead_letter_sources(&self, topic: &str, sources: Vec<String>) {
        self.lock().edge.log.dead_letters.remove(topic.as_bytes(), &sources);
    }

    fn take_awaited_dead_letter_sources(&self) -> Vec<(String, Vec<String>)> {
        let awaited = std::mem::take(&mut self.lock().edge.log.dead_letters.awaited);
        awaited.into_iter().map(|(topic, sources)| (topic, sources.into_iter().collect())).collect()
    }

    fn dead_letter_sources(&self, topic: &str) -> Vec<String> {
        let inner = self.lock();
        inner.edge.log.dead_letter_sources(topic.as_bytes()).into_iter().map(str::to_owned).collect()
    }

    fn stored_dead_letter_sources(&self, topic: &str) -> Vec<String> {
        let inner = self.lock();
        inner.edge.log.stored_dead_letter_sources(topic.as_bytes()).map(str::to_owned).collect()
    }
}
