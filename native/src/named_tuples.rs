//! Structs that Python receives as the named tuples of `sprawl/common/native_types.py`, which describes
//! their fields. Results that are created per message or per batch are plain tuples, which cost less.
use pyo3::IntoPyObjectExt;
use pyo3::exceptions::PyImportError;
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::{PyBytes, PyTuple};

/// A `NamedTuple` class, and `tuple.__new__`.
struct Class {
    subclass: Py<PyAny>,
    tuple_new: Py<PyAny>,
}

impl Class {
    fn import(py: Python<'_>, name: &str, fields: &[&str]) -> PyResult<Self> {
        let subclass = py.import("sprawl.common.native_types")?.getattr(name)?;
        let declared: Vec<String> = subclass.getattr("_fields")?.extract()?;
        if declared != fields {
            return Err(PyImportError::new_err(format!(
                "{name} has the fields {declared:?} in Python and {fields:?} in Rust; rebuild the extension"
            )));
        }
        let tuple_new = py.get_type::<PyTuple>().getattr("__new__")?.unbind();
        Ok(Self { subclass: subclass.unbind(), tuple_new })
    }

    /// Creates an instance without the class's own `__new__`. That is Python code, which could
    /// release the GIL while the caller holds the engine's lock.
    fn instantiate<'py>(&self, py: Python<'py>, values: &[Bound<'py, PyAny>]) -> PyResult<Bound<'py, PyAny>> {
        self.tuple_new.bind(py).call1((&self.subclass, PyTuple::new(py, values)?))
    }
}

macro_rules! named_tuples {
    ($($(#[$attribute:meta])* $name:ident { $($field:ident: $type:ty,)+ })+) => {
        $(
            $(#[$attribute])*
            pub struct $name {
                $(pub $field: $type,)+
            }

            impl $name {
                fn class(py: Python<'_>) -> PyResult<&'static Class> {
                    static CLASS: PyOnceLock<Class> = PyOnceLock::new();
                    cached_class(py, &CLASS, stringify!($name), &[$(stringify!($field)),+])
                }
            }

            impl<'py> IntoPyObject<'py> for $name {
                type Target = PyAny;
                type Output = Bound<'py, PyAny>;
                type Error = PyErr;

                fn into_pyobject(self, py: Python<'py>) -> PyResult<Self::Output> {
                    Self::class(py)?.instantiate(py, &[$(self.$field.into_bound_py_any(py)?),+])
                }
            }
        )+

        /// Imports and checks every class, so that no conversion has to.
        pub fn import_classes(py: Python<'_>) -> PyResult<()> {
            $($name::class(py)?;)+
            Ok(())
        }
    };
}

// Outside the macro, so that the generic initialization is compiled once.
fn cached_class(
    py: Python<'_>,
    cache: &'static PyOnceLock<Class>,
    name: &str,
    fields: &[&str],
) -> PyResult<&'static Class> {
    cache.get_or_try_init(py, || Class::import(py, name, fields))
}

named_tuples! {
    #[derive(FromPyObject)]
    ReadRequest {
        topic_id: u64,
        partition: u16,
        offset: u64,
        since_ns: i64,
        end: u64,
        records: u64,
    }

    LogEntry {
        kind: u8,
        slot: u16,
        epoch: u32,
        partition: u16,
        sequence: u64,
        topic_id: u64,
        append_ns: i64,
        expiry_ns: i64,
        records_count: u32,
        batch: Py<PyBytes>,
    }

    Extent {
        kind: u8,
        file_number: u64,
        offset: u64,
        lsn: u64,
        end_lsn: u64,
        file_bytes: u64,
        value: Py<PyBytes>,
    }

    LastBatch {
        topic_id: u64,
        partition: u16,
        slot: u16,
        base: u64,
        records: u32,
        append_ns: i64,
    }

    ReplicaPosition {
        slot: u16,
        epoch: u32,
        last_epoch: u32,
        end: u64,
        synced: u64,
        committed: u64,
    }

    #[derive(FromPyObject)]
    CloudSpan {
        topic_id: u64,
        partition: u16,
        slot: u16,
        first: u64,
        last: u64,
        records: u32,
        oldest_ns: i64,
        newest_ns: i64,
        log_bytes: u64,
        expiry_ns: i64,
    }

    PartitionOverRetention {
        partition: (u64, u16),
        start_offset: u64,
        memory_offset: u64,
        cutoff_ns: i64,
        excess_bytes: u64,
        excess_records: u64,
        cloud_end: u64,
    }

    CompactedPartition {
        id: (u64, u16),
        slots: (u16, u16),
        start_offset: u64,
        end: u64,
        cloud_end: u64,
        cutoff_ns: i64,
        tombstone_cutoff_ns: i64,
        max_lag_s: Option<u64>,
        is_overdue: bool,
    }

    #[derive(FromPyObject)]
    ResizedBatch {
        topic_id: u64,
        partition: u16,
        base: u64,
        records: u32,
        length: u32,
        new_length: u32,
    }

    SettledPartition {
        id: (u64, u16),
        slot: u16,
        start_offset: u64,
        cloud_end: u64,
        settled_end: u64,
    }

    ProducerState {
        producer_id: i64,
        producer_epoch: i16,
        last_sequence: i32,
        last_append_ms: i64,
        coordinator_epoch: i64,
        open_offset: i64,
    }

    PartitionTransaction {
        topic_id: u64,
        topic: String,
        partition: u16,
        producer_id: i64,
        producer_epoch: i16,
        first_offset: u64,
        started_ns: i64,
        coordinator_epoch: i64,
    }

    PendingDeadLetter {
        topic_id: u64,
        partition: u16,
        offset: u64,
        attempts: u16,
        is_terminated: bool,
    }

    Worker {
        name: String,
        consumer: u32,
        address: String,
        seen_ns: i64,
        extended_until_ns: i64,
    }

    RecordState {
        position: (u64, u16, u64),
        name: &'static str,
        attempts: u16,
        until_ns: i64,
        leased_ns: i64,
        blocker: Option<u64>,
        last_error: String,
        cause: &'static str,
    }

    ListedRecord {
        state: RecordState,
        topic: String,
        timestamp_ms: i64,
        key: Option<Vec<u8>>,
    }

    ListingStep {
        records: Vec<ListedRecord>,
        next_position: Option<(u64, u16, u64)>,
        want: Option<ReadRequest>,
        is_complete: bool,
        previews: Vec<(Vec<u8>, usize)>,
        ids: Vec<(Option<String>, Option<String>)>,
        tasks: Vec<Option<String>>,
    }

    DeliverySummary {
        waiting: u64,
        delayed: u64,
        retrying: u64,
        blocked: u64,
        leased: u64,
        dead_lettered: u64,
        unread_delayed: u64,
        is_exact: bool,
        next_due_ns: Option<i64>,
        last_due: Vec<(u64, (i64, bool))>,
        blocker: Option<(RecordState, u64)>,
        consumers: Vec<(u32, u64, Vec<RecordState>)>,
        throttled_keys: u64,
        has_too_many_keys: bool,
    }

    OversizedRequest {
        key: i16,
        version: i16,
        correlation_id: i32,
        reason: String,
    }

    ProduceVerification {
        transactional_id: String,
        producer_id: i64,
        producer_epoch: i16,
        version: i16,
        partitions: Vec<(u64, u16, u16)>,
    }

    KafkaPartition {
        error_code: i16,
        partition_index: u32,
        leader_id: i32,
        leader_epoch: i32,
        replica_nodes: Vec<i32>,
        isr_nodes: Vec<i32>,
        offline_replicas: Vec<i32>,
    }

    KafkaPendingSearch {
        key: (usize, usize),
        topic: String,
        partition: i32,
        timestamp_ms: Option<i64>,
    }

    IndexedPartition {
        id: (u64, u16),
        slot: u16,
        epoch: u32,
        is_leader: bool,
        start: u64,
        cloud_end: u64,
        last_stable: u64,
        end: u64,
        recent_spans: Vec<(u64, u64, i64)>,
    }

    TimestampScanStep {
        end: u64,
        cost: usize,
        bound_ms: i64,
        largest: (i64, i64),
        is_corrupt: bool,
    }
}
