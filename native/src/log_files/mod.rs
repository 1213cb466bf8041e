//! Log file I/O without the GIL: appending, reading, scanning and rewriting extents.
//!
//! `sprawl_core::disk` has the format. `sprawl.log.store.files` decides which files exist, and keeps
//! the map from log positions to extents in LMDB.
#[cfg(all(target_os = "linux", target_endian = "little"))]
mod aio;
mod aligned;
mod descriptors;
mod direct;
mod direct_writer;
mod format;
mod joined;
mod reader;
mod rewrite;
mod sys;
mod writer;

pub use aligned::AlignedBuffer;
pub use descriptors::LogFiles;
pub use direct::{DirectReader, FileRange};
pub use format::register;
pub use reader::ExtentReader;
pub use sys::evict;
pub use writer::ExtentWriter;

use pyo3::PyErr;
use pyo3::exceptions::PyOSError;
use std::fs::File;
use std::io::Error;

/// Syncs a file's data. Fails if the file has been deleted, because a restart would not find it.
pub fn sync_linked(file: &File, name: std::fmt::Arguments<'_>) -> Result<(), Error> {
    file.sync_data()?;
    if sys::link_count(file)? == 0 {
        return Err(Error::other(format!("{name} was deleted while the node was writing to it")));
    }
    Ok(())
}

/// Converts an I/O error to an `OSError` with its errno, which PyO3's own conversion drops.
pub fn os_error(error: Error) -> PyErr {
    match error.raw_os_error() {
        Some(number) => PyOSError::new_err((number, error.to_string())),
        None => error.into(),
    }
}
