//! Incompressible payloads that a reader can verify without a copy of what was sent.
//!
//! A payload is its 64-bit key, repeated and combined with a fixed random pad by XOR. The key is an
//! invertible function of the message number. `bench/sustained/payload.py` has the same format.

const MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;
/// The inverse of `MULTIPLIER` modulo 2^64.
const INVERSE: u64 = 0xf1de_83e1_9937_733d;

/// Writes and verifies payloads of one size.
pub struct Payloads {
    /// The first word is zero, so a payload starts with its key.
    pad: Vec<u64>,
}

/// The output function of the `SplitMix64` generator.
fn mix(index: u64) -> u64 {
    let mut value = index.wrapping_mul(MULTIPLIER);
    value = (value ^ value >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    value = (value ^ value >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ value >> 31
}

fn word(bytes: &[u8]) -> u64 {
    u64::from_le_bytes(bytes.try_into().expect("a word has 8 bytes"))
}

impl Payloads {
    pub fn new(size: usize) -> Result<Self, String> {
        if size < 16 || !size.is_multiple_of(8) {
            return Err(format!(
                "--size {size}: a random payload needs a multiple of 8 bytes, and at least 16"
            ));
        }
        Ok(Self {
            pad: (0..size as u64 / 8).map(mix).collect(),
        })
    }

    /// Writes the payload of message `number` at the start of `out`.
    pub fn write(&self, number: u64, out: &mut [u8]) {
        let key = number.wrapping_mul(MULTIPLIER);
        for (slot, pad) in out.as_chunks_mut().0.iter_mut().zip(&self.pad) {
            *slot = (key ^ pad).to_le_bytes();
        }
    }

    /// Returns the message number, or `None` if the payload is corrupt.
    pub fn read(&self, payload: &[u8]) -> Option<u64> {
        if payload.len() != self.pad.len() * 8 {
            return None;
        }
        let key = word(&payload[..8]);
        let words = payload.as_chunks::<8>().0.iter().zip(&self.pad);
        let difference = words.fold(0, |bits, (bytes, pad)| bits | (word(bytes) ^ pad ^ key));
        (difference == 0).then(|| key.wrapping_mul(INVERSE))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn payloads_round_trip_and_any_corrupt_byte_is_detected() {
        let payloads = Payloads::new(128).unwrap();
        let mut payload = [0; 128];
        assert_eq!(payloads.read(&payload), None);
        payloads.write(123_456_789, &mut payload);
        assert_eq!(payloads.read(&payload), Some(123_456_789));
        for at in 0..payload.len() {
            let mut corrupt = payload;
            corrupt[at] ^= 1;
            assert_eq!(payloads.read(&corrupt), None, "byte {at}");
        }
    }
}
