//! What a stretch of the log has of some slots: a leader builds segments of these alone.

use super::SegmentError;
use crate::envelope::Envelope;

/// The envelopes of `slots` (ascending) in `log`, which begins with one, and where the incomplete one at its end begins.
///
/// # Errors
/// An envelope that does not hold, of whichever slot: what it says of its slot and length cannot be believed.
pub fn sift(log: &[u8], slots: &[u16]) -> Result<(Vec<u8>, usize), SegmentError> {
    let (mut kept, mut at) = (Vec::new(), 0);
    while let Some((envelope, length)) = Envelope::check(&log[at..])
        .map_err(|error| SegmentError::new(format!("an envelope: {}", error.reason)))?
    {
        if slots.binary_search(&envelope.slot).is_ok() {
            kept.extend_from_slice(&log[at..at + length]);
        }
        at += length;
    }
    Ok((kept, at))
}
