//! A thread that queues the next large commit at the device while the commit thread waits in a sync.
//!
//! Without it, the device is idle after each sync until the commit thread has been scheduled, taken
//! the next commit and copied its first bytes. The commit thread still writes each header and runs each
//! sync, so commits become durable one at a time and in order, and no guarantee depends on this thread.
//!
//! Writing ahead fixes the contents of the next commit, and later appends wait for the one after it.
//! The thread therefore starts only halfway through the sync, and leaves small commits alone.
use crate::log_files::ExtentWriter;
use crate::state::EngineState;
use sprawl_core::log::GroupCommit;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::{Builder, Scope};
use std::time::Instant;

/// The smallest commit that is written ahead, or whose sync is overlapped.
const COMMIT_BYTES_MIN: u64 = 1024 * 1024;

/// Asks for the commit that starts at `lsn` to be written at the time `due`.
struct Request {
    lsn: u64,
    due: Instant,
}

/// The commit thread's handle. The first large commit starts the thread, and dropping this ends it.
pub struct WriteAhead<'scope, 'env> {
    scope: &'scope Scope<'scope, 'env>,
    engine: &'env EngineState,
    extents: &'env ExtentWriter,
    bytes_max: u64,
    requests: Option<Sender<Request>>,
}

impl<'scope, 'env> WriteAhead<'scope, 'env> {
    pub fn new(
        scope: &'scope Scope<'scope, 'env>,
        engine: &'env EngineState,
        extents: &'env ExtentWriter,
        bytes_max: u64,
    ) -> Self {
        Self { scope, engine, extents, bytes_max, requests: None }
    }

    /// Schedules the write of the commit after `current`, which the caller is about to write.
    pub fn schedule(&mut self, current: &GroupCommit) {
        let bytes = current.end_lsn - current.first_lsn;
        if bytes < COMMIT_BYTES_MIN {
            return;
        }
        let Some(delay) = self.extents.time_to_mid_sync(bytes) else { return };
        let Self { scope, engine, extents, bytes_max, .. } = *self;
        let requests = self.requests.get_or_insert_with(|| {
            let (sender, receiver) = channel();
            let run = move || serve(&receiver, engine, extents, bytes_max);
            // Without the thread, the commit thread writes every byte itself.
            let _ = Builder::new().name("sprawl-ahead".into()).spawn_scoped(scope, run);
            sender
        });
        let _ = requests.send(Request { lsn: current.end_lsn, due: Instant::now() + delay });
    }
}

fn serve(requests: &Receiver<Request>, engine: &EngineState, extents: &ExtentWriter, bytes_max: u64) {
    while let Ok(mut request) = requests.recv() {
        loop {
            match requests.recv_timeout(request.due.saturating_duration_since(Instant::now())) {
                Ok(newer) => request = newer,
                Err(RecvTimeoutError::Timeout) => break,
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
        // A separate block, so that the engine lock is released before any I/O.
        let planned = {
            let storage = &mut engine.lock_detached().edge.log.storage;
            storage.disk.plan_commit(request.lsn, COMMIT_BYTES_MIN, bytes_max, &storage.memory)
        };
        if let Some(commit) = planned {
            let parts: Vec<&[u8]> = commit.slices.iter().map(|slice| &**slice).collect();
            extents.write_ahead(commit.first_lsn, &parts);
        }
    }
}
