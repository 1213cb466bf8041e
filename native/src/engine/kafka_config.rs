//! Converts the `kafka` object of a topic's configuration.
use pyo3::prelude::*;
use pyo3::types::PyDict;
use sprawl_core::log::Config;
use sprawl_core::log::KafkaConfig;
use std::collections::BTreeMap;
use std::sync::Arc;

const CREATE_TIME: &str = "CreateTime";
const LOG_APPEND_TIME: &str = "LogAppendTime";

/// Returns the Kafka settings after the update `body`, which changes the others from `old` to `new`.
pub fn updated(body: &Bound<'_, PyDict>, old: &Config, new: &Config) -> PyResult<Option<Arc<KafkaConfig>>> {
    let mut kafka = old.kafka.as_deref().cloned().unwrap_or_default();
    // A limit that is changed on its own has the meaning that the HTTP API gives it.
    kafka.is_retention_minimum &= new.retention_bytes == old.retention_bytes;
    kafka.batch_bytes_max = kafka.batch_bytes_max.filter(|_| new.message_bytes_max == old.message_bytes_max);
    if let Some(changes) = body.get_item("kafka")? {
        apply(&changes.cast_into::<PyDict>()?, &mut kafka)?;
    }
    Ok((kafka != KafkaConfig::default()).then(|| Arc::new(kafka)))
}

fn apply(changes: &Bound<'_, PyDict>, kafka: &mut KafkaConfig) -> PyResult<()> {
    for (name, value) in changes {
        match name.extract::<String>()?.as_str() {
            "timestamp_type" => kafka.uses_append_time = value.eq(LOG_APPEND_TIME)?,
            "timestamp_before_max_ms" => kafka.timestamp_before_max_ms = value.extract()?,
            "timestamp_after_max_ms" => kafka.timestamp_after_max_ms = value.extract()?,
            "max_batch_bytes" => kafka.batch_bytes_max = value.extract()?,
            "min_insync_replicas" => kafka.min_insync_replicas = value.extract()?,
            "max_compaction_lag_s" => kafka.max_compaction_lag_s = value.extract()?,
            "retention_bytes_is_minimum" => kafka.is_retention_minimum = value.extract()?,
            "hints" => {
                for (name, text) in value.extract::<BTreeMap<String, Option<String>>>()? {
                    match text {
                        Some(text) => kafka.hints.insert(name, text),
                        None => kafka.hints.remove(&name),
                    };
                }
            }
            other => return Err(pyo3::exceptions::PyKeyError::new_err(other.to_owned())),
        }
    }
    Ok(())
}

/// Returns the settings in the form that [`updated`] accepts.
pub fn to_dict<'py>(py: Python<'py>, kafka: &KafkaConfig) -> PyResult<Bound<'py, PyDict>> {
    let fields = PyDict::new(py);
    fields.set_item("timestamp_type", if kafka.uses_append_time { LOG_APPEND_TIME } else { CREATE_TIME })?;
    fields.set_item("timestamp_before_max_ms", kafka.timestamp_before_max_ms)?;
    fields.set_item("timestamp_after_max_ms", kafka.timestamp_after_max_ms)?;
    fields.set_item("max_batch_bytes", kafka.batch_bytes_max)?;
    fields.set_item("min_insync_replicas", kafka.min_insync_replicas)?;
    fields.set_item("max_compaction_lag_s", kafka.max_compaction_lag_s)?;
    fields.set_item("retention_bytes_is_minimum", kafka.is_retention_minimum)?;
    fields.set_item("hints", &kafka.hints)?;
    Ok(fields)
}
