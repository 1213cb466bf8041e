//! Ack ids: signed tokens that identify one delivery attempt.
//!
//! Any node with the cluster's keys can verify an ack id without having issued it. The signature is
//! SipHash-2-4. The layout is in `docs/design/formats.md`.
//!
//! A 64-bit signature suffices, because an id only affects a subscription that the caller can already use.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use siphasher::sip::SipHasher24;
use std::hash::Hasher;

/// Length of an ack id in characters.
pub const ACK_ID_LEN: usize = 64;
/// Length of a signing key in bytes.
pub const ACK_KEY_LEN: usize = 16;
const VERSION: u8 = 1;
const SIGNED_LEN: usize = 40;
const BYTES: usize = SIGNED_LEN + 8;
/// Times are 48 bits of milliseconds.
const MS_MAX: u64 = (1 << 48) - 1;

/// One attempt to deliver a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AckId {
    /// Id of the subscription.
    pub subscription: u64,
    /// Id of the topic.
    pub topic_id: u64,
    /// Partition number.
    pub partition: u16,
    /// Offset of the record.
    pub offset: u64,
    /// Delivery number, starting at 1.
    pub attempt: u16,
    /// Leader epoch of the record's batch.
    pub epoch: u32,
    /// Initial lease expiry in Unix milliseconds.
    pub until_ms: u64,
}

/// Why an ack id failed verification.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InvalidAckId {
    /// The id is malformed or its signature is wrong.
    Forged,
    /// The signing key is no longer known.
    Stale,
}

/// The cluster's ack keys. The last one signs, and all of them verify.
#[derive(Clone)]
pub struct AckKeys {
    keys: Vec<(u8, SipHasher24)>,
}

impl std::fmt::Debug for AckKeys {
    /// Prints key numbers only, never key material.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.keys.iter().map(|(number, _)| number)).finish()
    }
}

impl AckKeys {
    /// Creates a key set from (number, key) pairs, signing key last. Panics if `keys` is empty.
    #[must_use]
    pub fn new(keys: &[(u8, [u8; ACK_KEY_LEN])]) -> Self {
        assert!(!keys.is_empty(), "ack ids need a key");
        let hasher = |key| SipHasher24::new_with_key(key);
        Self { keys: keys.iter().map(|(number, key)| (*number, hasher(key))).collect() }
    }

    fn tag(hasher: &SipHasher24, signed: &[u8]) -> u64 {
        let mut hasher = *hasher;
        hasher.write(signed);
        hasher.finish()
    }

    /// Signs an ack id and appends it as base64url.
    pub fn seal(&self, id: &AckId, out: &mut Vec<u8>) {
        let (number, hasher) = self.keys.last().expect("there is a key");
        let mut bytes = [0; BYTES];
        let fields: [&[u8]; 9] = [
            &[VERSION],
            &[*number],
            &id.subscription.to_be_bytes(),
            &id.topic_id.to_be_bytes(),
            &id.partition.to_be_bytes(),
            &id.offset.to_be_bytes(),
            &id.attempt.to_be_bytes(),
            &id.epoch.to_be_bytes(),
            &id.until_ms.min(MS_MAX).to_be_bytes()[2..],
        ];
        let mut at = 0;
        for field in fields {
            bytes[at..at + field.len()].copy_from_slice(field);
            at += field.len();
        }
        debug_assert_eq!(at, SIGNED_LEN);
        let tag = Self::tag(hasher, &bytes[..SIGNED_LEN]);
        bytes[SIGNED_LEN..].copy_from_slice(&tag.to_be_bytes());
        let start = out.len();
        out.resize(start + ACK_ID_LEN, 0);
        let written = URL_SAFE_NO_PAD.encode_slice(bytes, &mut out[start..]);
        debug_assert_eq!(written, Ok(ACK_ID_LEN));
    }

    /// Verifies and decodes the output of [`AckKeys::seal`].
    ///
    /// # Errors
    /// `Stale` if the key is unknown, `Forged` for any other invalid input.
    pub fn open(&self, text: &[u8]) -> Result<AckId, InvalidAckId> {
        let mut bytes = [0; BYTES];
        let is_decoded = text.len() == ACK_ID_LEN && URL_SAFE_NO_PAD.decode_slice(text, &mut bytes).is_ok();
        if !is_decoded || bytes[0] != VERSION {
            return Err(InvalidAckId::Forged);
        }
        let found = self.keys.iter().find(|(number, _)| *number == bytes[1]);
        let (_, hasher) = found.ok_or(InvalidAckId::Stale)?;
        let number = |from: usize, to: usize| {
            bytes[from..to].iter().fold(0, |number, byte| number << 8 | u64::from(*byte))
        };
        if Self::tag(hasher, &bytes[..SIGNED_LEN]) != number(SIGNED_LEN, BYTES) {
            return Err(InvalidAckId::Forged);
        }
        Ok(AckId {
            subscription: number(2, 10),
            topic_id: number(10, 18),
            partition: number(18, 20) as u16,
            offset: number(20, 28),
            attempt: number(28, 30) as u16,
            epoch: number(30, 34) as u32,
            until_ms: number(34, 40),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trips_and_rejects_every_bit_flip() {
        let id = AckId {
            subscription: u64::MAX - 1,
            topic_id: 3,
            partition: 1023,
            offset: 1 << 40,
            attempt: 7,
            epoch: 9,
            until_ms: 1_800_000_000_123,
        };
        let keys = AckKeys::new(&[(1, [1; 16]), (2, [2; 16])]);
        let mut text = Vec::new();
        keys.seal(&id, &mut text);
        assert_eq!((text.len(), keys.open(&text)), (ACK_ID_LEN, Ok(id)));
        assert_eq!(AckKeys::new(&[(3, [2; 16])]).open(&text), Err(InvalidAckId::Stale));
        assert_eq!(AckKeys::new(&[(2, [3; 16])]).open(&text), Err(InvalidAckId::Forged));
        for bit in 0..BYTES * 8 {
            let mut bytes = URL_SAFE_NO_PAD.decode(&text).unwrap();
            bytes[bit / 8] ^= 1 << (bit % 8);
            let flipped = URL_SAFE_NO_PAD.encode(bytes);
            assert!(keys.open(flipped.as_bytes()).is_err(), "bit {bit}");
        }
        assert_eq!(keys.open(&text[1..]), Err(InvalidAckId::Forged));
    }
}
