//! The checksums of a segment file.
use ring::digest::{Context, SHA256};

use super::YieldPoint;

/// The bytes that are hashed between two yield points.
const CHUNK_BYTES: usize = 32 * 1024;

/// Returns the SHA-256 of a file. Without SHA instructions, `ring` is much faster than `sha2`.
pub(super) fn sha256(data: &[u8], yield_point: YieldPoint<'_>) -> [u8; 32] {
    let mut context = Context::new(&SHA256);
    for chunk in data.chunks(CHUNK_BYTES) {
        context.update(chunk);
        yield_point();
    }
    context.finish().as_ref().try_into().expect("a SHA-256 digest has 32 bytes")
}

/// Returns the XXH3-64 of a row group or a footer.
pub(super) fn xxh3(data: &[u8], yield_point: YieldPoint<'_>) -> u64 {
    let mut hasher = twox_hash::XxHash3_64::new();
    for chunk in data.chunks(8 * CHUNK_BYTES) {
        std::hash::Hasher::write(&mut hasher, chunk);
        yield_point();
    }
    std::hash::Hasher::finish(&hasher)
}
