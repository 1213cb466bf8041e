//! Lists mirror topics, and converts the setting `mirror` from and to a Python dict.
use super::{LogMirrors, member};
use pyo3::prelude::*;
use pyo3::types::PyDict;
use sprawl_core::log::{Mirror, Topic};

/// Name, topic id, partition count, and the source's cluster id and topic id.
type PyMirror = (String, u64, usize, String, String);

fn describe(topic: &Topic) -> Option<PyMirror> {
    let Mirror { cluster_id, topic_id, .. } = topic.active_mirror()?.clone();
    Some((topic.name_str().into(), topic.id, topic.handles.as_slice().len(), cluster_id, topic_id))
}

#[pymethods]
impl LogMirrors {
    fn active(&self) -> Vec<PyMirror> {
        self.lock().edge.log.topics().mirrors().filter_map(describe).collect()
    }

    fn promoted(&self) -> Vec<(String, String, String)> {
        let describe = |topic: &Topic| {
            let mirror = topic.config.as_deref()?.mirror.as_deref().filter(|mirror| mirror.is_promoted)?;
            Some((topic.name_str().into(), mirror.cluster_id.clone(), mirror.topic_id.clone()))
        };
        let log = &self.lock().edge.log;
        log.topics().mirrors_with_deleted().filter(|topic| !topic.is_purged()).filter_map(describe).collect()
    }

    fn active_ids(&self) -> Vec<u64> {
        let log = &self.lock().edge.log;
        let mirrors = log.topics().mirrors_with_deleted().filter(|topic| topic.active_mirror().is_some());
        mirrors.map(|topic| topic.id).collect()
    }

    fn get(&self, name: &str) -> Option<PyMirror> {
        let log = &mut self.lock().edge.log;
        let index = log.topic(name.as_bytes())?;
        describe(log.topics().get(index))
    }
}

/// Returns the setting in a topic's `config`, if it has one.
pub(super) fn from_config(config: &Bound<'_, PyDict>) -> PyResult<Option<Mirror>> {
    let Some(value) = config.get_item("mirror")? else { return Ok(None) };
    let fields = value.cast_into::<PyDict>()?;
    Ok(Some(Mirror {
        cluster_id: member(&fields, "cluster_id", String::new())?,
        topic_id: member(&fields, "topic_id", String::new())?,
        is_promoted: member(&fields, "promoted", false)?,
    }))
}

pub(super) fn to_dict<'py>(py: Python<'py>, mirror: &Mirror) -> PyResult<Bound<'py, PyDict>> {
    let fields = PyDict::new(py);
    fields.set_item("cluster_id", &mirror.cluster_id)?;
    fields.set_item("topic_id", &mirror.topic_id)?;
    fields.set_item("promoted", mirror.is_promoted)?;
    Ok(fields)
}
