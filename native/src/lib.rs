//! `sprawl._native`: Python bindings of `sprawl-core`, without logic of their own.
//!
//! Each file binds one subject. Start with `engine`, which owns the log.
#![allow(clippy::needless_pass_by_value)] // PyO3 hands extracted arguments over by value
#![deny(unsafe_code)]
use pyo3::prelude::*;

mod access;
mod backup;
mod codec;
mod commits;
mod compaction;
mod connection;
mod cors;
mod credit;
mod disk;
mod dispatcher;
mod engine;
mod errors;
mod index_summary;
mod job_batches;
mod job_id_index;
mod journal;
mod kafka;
mod kafka_list_offsets;
mod kafka_metadata;
mod key_query;
mod link;
mod log_files;
mod named_tuples;
mod page_loader;
mod partition_info;
mod read_plan;
mod reader;
mod record_read;
mod remote_reads;
mod replicas;
mod routing;
mod scheduling;
mod segment;
mod segment_merge;
mod slice;
mod snapshots;
mod socket_io;
mod sqs;
mod state;
mod subscription;
mod transaction_checkpoint;
mod ttl_index;
mod wakeup_pipe;
mod write_ahead;

#[pymodule(gil_used = false)]
mod _native {
    use pyo3::prelude::*;

    #[pymodule_export]
    use super::access::{
        AclIndex, Grant, QuotaUsage, acl_verdict, acls_allow_any, acls_name_topic, has_outcome_suffix,
        pattern_covers,
    };
    #[pymodule_export]
    use super::backup::{
        EntryMerger, RangeChecksums, StartOffsets, are_entries_intact, batch_ranges, summarize_entries,
    };
    #[pymodule_export]
    use super::compaction::{KeyIndex, erase_entry, remove_offsets};
    #[pymodule_export]
    use super::connection::{Connection, Request, Split};
    #[pymodule_export]
    use super::engine::{JobIdReload, JobIndexPart, JobSearch, KeySearch, ended_job_ids, publisher_hash};
    #[pymodule_export]
    use super::job_batches::{FinalJobs, JobBatchSubmission, JobBatchTable};
    #[pymodule_export]
    use super::journal::{CommitWriter, JournalFile};
    #[pymodule_export]
    use super::kafka::{KafkaConnection, KafkaEpochSearch, KafkaFetch, KafkaFetchResponse};
    #[pymodule_export]
    use super::kafka_metadata::{KafkaMetadataResponse, KafkaPlacement};
    #[pymodule_export]
    use super::key_query::{FailureCounter, KeyQuery, UnindexedKeys};
    #[pymodule_export]
    use super::log_files::{ExtentReader, ExtentWriter, LogFiles};
    #[pymodule_export]
    use super::read_plan::{PageSet, ReadPlan};
    #[pymodule_export]
    use super::reader::{Page, Reader};
    #[pymodule_export]
    use super::record_read::{LoadedRecords, RecordRead};
    #[pymodule_export]
    use super::segment::SegmentManifest;
    #[pymodule_export]
    use super::segment_merge::SegmentMerge;
    #[pymodule_export]
    use super::slice::Slice;
    #[pymodule_export]
    use super::sqs::{SqsGateway, SqsQueue, plan_sqs_moves, sqs_region};
    #[pymodule_export]
    use super::subscription::consumer_queues::ConsumerQueues;
    #[pymodule_export]
    use super::subscription::consumer_requests::{
        Completion, ConsumerRequest, decode_ack_results, encode_pull_body, is_valid_pull_id,
    };
    #[pymodule_export]
    use super::subscription::outcomes::PendingOutcomes;
    #[pymodule_export]
    use super::subscription::progress_records::{
        bundle_progress, progress_kept_from, progress_lacks_pages, progress_page_numbers,
    };
    #[pymodule_export]
    use super::subscription::{AckRequest, AckSeal, PartitionStats, SlotSet, Subscription};
    #[pymodule_export]
    use super::subscription::{DeadLetterBatch, DeadLetterCopier, DeadLetterStep, ForwardedAcks};
    #[pymodule_export]
    use super::transaction_checkpoint::{
        TransactionIndex, abort_open_transactions, aborted_ranges_without, hide_offsets, skip_offsets,
        summarize_hidden_offsets,
    };
    #[pymodule_export]
    use super::ttl_index::TtlIndex;
    #[pymodule_export]
    use super::{
        commits::CommitSignal, cors::CorsFilter, credit::Credit, dispatcher::Dispatcher,
        job_id_index::JobIdIndex, job_id_index::ReplacedJobs, kafka_list_offsets::ListOffsetsRequest,
        link::Link, page_loader::PageLoader, remote_reads::RemoteReads,
    };

    #[pymodule_init]
    fn init(module: &Bound<'_, PyModule>) -> PyResult<()> {
        super::named_tuples::import_classes(module.py())?;
        super::codec::register(module)?;
        super::disk::register(module)?;
        super::engine::register(module)?;
        super::index_summary::register(module)?;
        super::journal::register(module)?;
        super::log_files::register(module)?;
        super::routing::register(module)?;
        super::scheduling::register(module)?;
        super::segment::register(module)?;
        module.add(
            "JOB_BOUNDS_MS",
            pyo3::types::PyTuple::new(module.py(), sprawl_core::delivery::job_stats::BOUNDS_MS)?,
        )?;
        module.add("__version__", env!("CARGO_PKG_VERSION"))
    }
}
