//! Bindings that describe partitions to Kafka clients and encode Metadata responses.
use crate::engine::Engine;
use crate::named_tuples::KafkaPartition;
use crate::routing::SlotTable;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::pybacked::PyBackedStr;
use sprawl_core::edge::kafka::{
    Broker, Member, MetadataResponse, PartitionMetadata, Placement, TopicMetadata,
};
use sprawl_core::{ids, slot_table};
use std::sync::Arc;

/// The attributes of the Python class of the same name.
#[derive(FromPyObject)]
struct TopicEntry {
    name: PyBackedStr,
    topic_id: PyBackedStr,
    created_ns: i64,
    partitions_count: u32,
    requested_replicas: Option<u8>,
}

#[pyclass(frozen, module = "sprawl._native")]
pub struct KafkaPlacement {
    table: Arc<slot_table::SlotTable>,
    members: Vec<Member>,
    engine: Py<Engine>,
}

impl KafkaPlacement {
    fn placement(&self) -> Placement<'_> {
        Placement { table: &self.table, members: &self.members }
    }

    fn topic<'a>(&self, entry: &'a TopicEntry) -> PyResult<TopicMetadata<'a>> {
        let (name, id): (&str, &str) = (&entry.name, &entry.topic_id);
        let id = ids::parse_topic_id(id.as_bytes())
            .ok_or_else(|| PyValueError::new_err(format!("{id:?} is not a topic id")))?;
        let engine = self.engine.get().lock();
        let topics = engine.edge.log.topics();
        Ok(TopicMetadata {
            name,
            id,
            created_ns: entry.created_ns,
            partitions_count: entry.partitions_count,
            replicas_max: entry.requested_replicas,
            // Such an undelete lowers the name's epochs, which librdkafka accepts only after -1.
            omits_epochs: topics.replaces_younger(name.as_bytes(), entry.created_ns),
            is_internal: topics.find_id(id).is_some_and(|index| topics.get(index).is_history()),
        })
    }
}

#[pymethods]
impl KafkaPlacement {
    #[new]
    fn new(engine: Py<Engine>, table: &SlotTable, members: Vec<(i32, bool)>) -> PyResult<Self> {
        let (given, expected) = (members.len(), table.0.members().len());
        if given != expected {
            return Err(PyValueError::new_err(format!("the slot table has {expected} members, not {given}")));
        }
        Ok(Self {
            table: Arc::clone(&table.0),
            members: members.into_iter().map(|(id, is_online)| Member { id, is_online }).collect(),
            engine,
        })
    }

    fn partitions(&self, topic: &Bound<'_, PyAny>) -> PyResult<Vec<KafkaPartition>> {
        let entry = topic.extract()?;
        let topic = self.topic(&entry)?;
        let describe = |number| {
            let mut partition = PartitionMetadata::default();
            self.placement().describe(&topic, number, &mut partition);
            KafkaPartition {
                error_code: partition.error_code,
                partition_index: number,
                leader_id: partition.leader,
                leader_epoch: partition.leader_epoch,
                replica_nodes: partition.replicas,
                isr_nodes: partition.in_sync,
                offline_replicas: partition.offline,
            }
        };
        Ok((0..topic.partitions_count).map(describe).collect())
    }
}

#[pyclass(module = "sprawl._native")]
pub struct KafkaMetadataResponse(MetadataResponse);

#[pymethods]
impl KafkaMetadataResponse {
    #[new]
    fn new(version: i16) -> Self {
        Self(MetadataResponse::new(version))
    }

    fn add_topic(
        &mut self,
        placement: &KafkaPlacement,
        topic: &Bound<'_, PyAny>,
        operations: Option<i32>,
    ) -> PyResult<()> {
        self.0.add_topic(placement.placement(), &placement.topic(&topic.extract()?)?, operations);
        Ok(())
    }

    fn add_error(&mut self, error_code: i16, name: Option<&str>, uuid: u128) {
        self.0.add_error(error_code, name, uuid);
    }

    fn encode(
        &self,
        brokers: Vec<(i32, String, u16, Option<String>)>,
        cluster_id: &str,
        controller_id: i32,
        operations: Option<i32>,
    ) -> Vec<u8> {
        let brokers: Vec<_> =
            brokers.into_iter().map(|(id, host, port, rack)| Broker { id, host, port, rack }).collect();
        self.0.encode(&brokers, cluster_id, controller_id, operations)
    }
}
