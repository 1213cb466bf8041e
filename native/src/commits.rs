//! The GIL-free commit loop: takes commits from the engine, makes them durable and notifies the
//! event loop.
//!
//! The commit thread stays in [`follow`] until it is stopped or a write fails, so it does not
//! compete with the event loop for the GIL. Commits are reported after fsync and in log order.
use crate::journal::CommitWriter;
use crate::slice::Slice;
use crate::state::{EngineState, locked};
use crate::wakeup_pipe::WakeupPipe;
use crate::write_ahead::WriteAhead;
use pyo3::prelude::*;
use sprawl_core::log::GroupCommit;
use std::io::Error;
use std::sync::{Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

const BUCKETS: usize = 40;

/// First position, bytes, end position, mark.
type PyCommit = (u64, Vec<Slice>, u64, u64);
/// Commits, log bytes, nanoseconds, commits by powers of two of nanoseconds.
type PyCounts = (u64, u64, u64, Vec<u64>);
/// A commit that was taken but not written, and the (errno, message) of its failure, if any.
pub type PyUnwritten = (PyCommit, Option<(i32, String)>);

#[derive(Default)]
struct Wakeups {
    /// New log data is ready to commit.
    has_data: bool,
    /// The commit thread should return to Python.
    is_interrupted: bool,
    /// The commit thread needs a notification, which is a system call even if nothing waits.
    is_sleeping: bool,
}

#[derive(Default)]
struct Completed {
    /// End LSN and mark of the newest commit that the event loop has not taken. Setting it wakes
    /// the loop.
    newest: Option<(u64, u64)>,
    commits: u64,
    log_bytes: u64,
    sum_ns: u64,
    buckets: Vec<u64>,
}

/// Two-way notifications between the event loop and the commit thread.
#[pyclass(frozen, module = "sprawl._native")]
pub struct CommitSignal {
    calls: Mutex<Wakeups>,
    changed: Condvar,
    completed: Mutex<Completed>,
    loop_wakeup: WakeupPipe,
}

#[pymethods]
impl CommitSignal {
    #[new]
    fn new() -> PyResult<Self> {
        let loop_wakeup = WakeupPipe::new()?;
        Ok(Self {
            calls: Mutex::default(),
            changed: Condvar::new(),
            completed: Mutex::default(),
            loop_wakeup,
        })
    }

    fn fileno(&self) -> i32 {
        self.loop_wakeup.fileno()
    }

    fn ring(&self) {
        let mut calls = locked(&self.calls);
        calls.has_data = true;
        if std::mem::take(&mut calls.is_sleeping) {
            drop(calls);
            self.changed.notify_one();
        }
    }

    fn call(&self) {
        locked(&self.calls).is_interrupted = true;
        self.changed.notify_one();
    }

    fn wait(&self, py: Python<'_>, timeout_s: f64) {
        let until = Instant::now() + Duration::from_secs_f64(timeout_s);
        py.detach(|| self.sleep(until));
        self.take_call();
    }

    fn take_synced(&self) -> PyResult<Option<(u64, u64)>> {
        // In this order, a report in between causes a needless wakeup instead of a lost one.
        self.loop_wakeup.clear()?;
        Ok(locked(&self.completed).newest.take())
    }

    fn counts(&self) -> PyCounts {
        let completed = locked(&self.completed);
        let mut buckets = completed.buckets.clone();
        buckets.resize(BUCKETS, 0);
        (completed.commits, completed.log_bytes, completed.sum_ns, buckets)
    }
}

impl CommitSignal {
    /// Blocks until `ring` or `call` is invoked. Returns `false` on timeout.
    fn sleep(&self, until: Instant) -> bool {
        let mut calls = locked(&self.calls);
        while !calls.has_data && !calls.is_interrupted {
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return false;
            }
            calls.is_sleeping = true;
            calls = self.changed.wait_timeout(calls, left).unwrap_or_else(PoisonError::into_inner).0;
            calls.is_sleeping = false;
        }
        calls.has_data = false;
        true
    }

    /// Returns and clears the request to leave the commit loop.
    fn take_call(&self) -> bool {
        std::mem::take(&mut locked(&self.calls).is_interrupted)
    }

    fn report(&self, commit: &GroupCommit, took: Duration) -> Result<(), Error> {
        let mut completed = locked(&self.completed);
        let nanos = took.as_nanos() as u64;
        let bucket = nanos.bit_width() as usize;
        completed.commits += 1;
        completed.log_bytes += commit.end_lsn - commit.first_lsn;
        completed.sum_ns += nanos;
        completed.buckets.resize(BUCKETS, 0);
        completed.buckets[bucket.min(BUCKETS - 1)] += 1;
        let is_awake = completed.newest.replace((commit.end_lsn, commit.mark)).is_some();
        // The woken loop often preempts this thread, and would then block on the lock.
        drop(completed);
        if is_awake { Ok(()) } else { self.loop_wakeup.wake() }
    }
}

/// Writes the engine's commits until interrupted or idle, or until a commit cannot be written.
pub fn follow(
    py: Python<'_>,
    engine: &EngineState,
    writer: &CommitWriter,
    signal: &CommitSignal,
    bytes_max: u64,
    timeout_s: f64,
) -> PyResult<Option<PyUnwritten>> {
    let until = Instant::now() + Duration::from_secs_f64(timeout_s);
    let unwritten = py.detach(|| {
        std::thread::scope(|scope| {
            let ahead = WriteAhead::new(scope, engine, writer.extents(), bytes_max);
            write_commits(engine, writer, ahead, signal, bytes_max, until)
        })
    })?;
    Ok(unwritten.map(|(commit, error)| {
        let slices = commit.slices.into_iter().map(|inner| Slice { inner }).collect();
        let error = error.map(|error| (error.raw_os_error().unwrap_or(0), error.to_string()));
        ((commit.first_lsn, slices, commit.end_lsn, commit.mark), error)
    }))
}

fn write_commits(
    engine: &EngineState,
    writer: &CommitWriter,
    mut ahead: WriteAhead<'_, '_>,
    signal: &CommitSignal,
    bytes_max: u64,
    until: Instant,
) -> Result<Option<(GroupCommit, Option<Error>)>, Error> {
    while !signal.take_call() {
        // A separate block, so that the engine lock is released before any I/O.
        let taken = {
            let storage = &mut engine.lock_detached().edge.log.storage;
            storage.disk.take_commit(bytes_max, &storage.memory)
        };
        let Some(commit) = taken else {
            if signal.sleep(until) {
                continue;
            }
            break;
        };
        let began = Instant::now();
        ahead.schedule(&commit);
        let parts: Vec<&[u8]> = commit.slices.iter().map(|slice| &**slice).collect();
        match writer.put(commit.first_lsn, &parts) {
            Ok(true) => signal.report(&commit, began.elapsed())?,
            unwritten => return Ok(Some((commit, unwritten.err()))),
        }
    }
    Ok(None)
}
