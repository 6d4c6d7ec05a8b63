//! Seals (encrypts and authenticates) gossip, so that only nodes with the cluster's secret can send or read it.
//!
//! ```text
//!  version 1 | part 1 | salt 16 | time 8 | counter 8 | message, encrypted | tag 16      (lengths in bytes, big-endian)
//!  \------------ authenticated, in clear ------------/
//! ```
//!
//! 1. A server generates a random salt when it starts, and derives its key from the secret and the salt with
//!    HKDF-SHA256 (RFC 5869).
//! 2. The message is encrypted with ChaCha20-Poly1305 (RFC 8439). The nonce is the counter, which only grows, so no
//!    nonce is reused.
//! 3. The receiver remembers which counters it has seen for each salt, and rejects replays (RFC 4303, section 3.4.3).
//! 4. The receiver rejects a datagram whose time differs from its own clock by more than [`MAX_CLOCK_DIFFERENCE`].
//!
//! The time protects a receiver that has just restarted, which could not otherwise distinguish an old datagram from a
//! new one. The time is checked for known senders too. Otherwise only the nodes that already knew a node with a wrong
//! clock would accept its gossip, and the cluster would not agree on a slot map. Instead, all nodes ignore that node
//! until its clock is corrected.
//!
//! One risk remains: for a minute, a datagram can be replayed to a node that has not seen it, or be sent from another
//! address. Its content is still authentic, and gossip tolerates messages that are late, duplicated or reordered.
//!
//! To replace a secret: add the new one as the second line on all servers, then make it the first, then delete the old one.

#[cfg(test)]
mod tests;

use std::fmt;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use flightcache_proto::{Error, Result};
use lru::LruCache;
use parking_lot::Mutex;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hkdf::{HKDF_SHA256, Prk, Salt};
use ring::rand::{SecureRandom, SystemRandom};

pub const MAX_CLOCK_DIFFERENCE: Duration = Duration::from_mins(1);
/// Maximum payload of a UDP datagram over IPv4, in bytes. chitchat's messages can be this long.
pub(super) const MAX_DATAGRAM_BYTES: usize = 65_507;
/// Maximum bytes of a message that fit in one sealed datagram. A longer message is sent in two parts.
const MAX_TEXT_BYTES: usize = MAX_DATAGRAM_BYTES - HEADER_BYTES - TAG_BYTES;
const HEADER_BYTES: usize = 2 + SALT_BYTES + 8 + 8;
const SALT_BYTES: usize = 16;
const TAG_BYTES: usize = 16;
const VERSION: u8 = 1;
/// The context for key derivation, which separates gossip keys from other keys that are derived from the same secret.
const KEY_CONTEXT: &[u8] = b"flightcache gossip 1";
/// Maximum number of gossip senders for which this node keeps state. Only authenticated senders count. A server that restarts
/// counts as a new sender.
const MAX_SENDERS: NonZeroUsize = NonZeroUsize::new(4_096).unwrap();

/// Value of the header field `part` for a datagram that holds a whole message. The values 1 and 2 mark the first and last
/// datagram of a split message.
const WHOLE: u8 = 0;
const FIRST_PART: u8 = 1;
const LAST_PART: u8 = 2;

/// The keys with which one server seals and opens gossip. Clones share the same keys.
#[derive(Clone)]
pub struct GossipKeys(Arc<Mutex<KeyRing>>);

struct KeyRing {
    secrets: Vec<Secret>,
    sealing: SealingKey,
    senders: LruCache<[u8; SALT_BYTES], Sender>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Refusal {
    /// The datagram was not sealed with a secret of this cluster, or was modified in transit.
    NotAuthentic,
    Replayed,
    /// The datagram is authentic, but its time differs too much from this node's clock. Holds the difference.
    ClockDifference(Duration),
    /// The datagram is authentic, but this version of gossip cannot decode its message.
    NotDecoded,
}

impl GossipKeys {
    /// Creates the keys from the lines of the cluster's secret file. The first secret seals outgoing gossip, and every
    /// secret can open incoming gossip.
    pub fn read(secrets: &[String]) -> Result<Self> {
        let secrets = read_secrets(secrets);
        let sealing = SealingKey::new(&secrets)?;
        Ok(Self(Arc::new(Mutex::new(KeyRing { secrets, sealing, senders: LruCache::new(MAX_SENDERS) }))))
    }

    /// Replaces the secrets, starting with the next datagram. On an error, the old secrets stay in use.
    pub fn replace(&self, secrets: &[String]) -> Result<()> {
        let secrets = read_secrets(secrets);
        let mut ring = self.0.lock();
        if secrets.iter().map(|secret| &secret.text).eq(ring.secrets.iter().map(|secret| &secret.text)) {
            return Ok(());
        }
        ring.sealing = SealingKey::new(&secrets)?;
        ring.secrets = secrets;
        // Drop the senders' derived keys, because their secret may have been removed. Their replay windows stay valid.
        ring.senders.iter_mut().for_each(|(_, sender)| sender.key = None);
        Ok(())
    }

    /// Seals a message into one datagram, or into two if the message is too long for one.
    pub(super) fn seal(&self, message: &[u8], now_ms: u64) -> Result<Vec<Vec<u8>>> {
        let mut ring = self.0.lock();
        let Some((first, last)) = message.split_at_checked(MAX_TEXT_BYTES).filter(|(_, last)| !last.is_empty()) else {
            return Ok(vec![ring.sealing.seal(WHOLE, message, now_ms)?]);
        };
        Ok(vec![ring.sealing.seal(FIRST_PART, first, now_ms)?, ring.sealing.seal(LAST_PART, last, now_ms)?])
    }

    /// Authenticates and decrypts a datagram. Returns the message, or `None` if the datagram does not complete a
    /// message.
    pub(super) fn open(&self, datagram: &[u8], now_ms: u64) -> Result<Option<Vec<u8>>, Refusal> {
        self.0.lock().open(datagram, now_ms)
    }
}

impl fmt::Debug for GossipKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GossipKeys").finish_non_exhaustive()
    }
}

impl KeyRing {
    fn open(&mut self, datagram: &[u8], now_ms: u64) -> Result<Option<Vec<u8>>, Refusal> {
        let sealed = SealedDatagram::parse(datagram).ok_or(Refusal::NotAuthentic)?;
        // Use `peek`, so that no state changes before the datagram is authenticated, not even the senders' LRU order.
        let known = self.senders.peek(&sealed.salt);
        if known.is_some_and(|sender| !sender.window.is_new(sealed.counter)) {
            return Err(Refusal::Replayed);
        }
        let opened = match known.and_then(|sender| sender.key.as_ref()) {
            Some(key) => sealed.open(key).map(|text| (text, key.clone())),
            None => self.secrets.iter().find_map(|secret| {
                let key = secret.key(&sealed.salt)?;
                Some((sealed.open(&key)?, key))
            }),
        };
        let (text, key) = opened.ok_or(Refusal::NotAuthentic)?;
        let difference = Duration::from_millis(now_ms.abs_diff(sealed.sent_ms));
        if difference > MAX_CLOCK_DIFFERENCE {
            return Err(Refusal::ClockDifference(difference));
        }
        let sender = self.senders.get_or_insert_mut(sealed.salt, Sender::default);
        sender.key = Some(key);
        sender.window.insert(sealed.counter);
        Ok(sender.assemble(sealed.part, sealed.counter, text))
    }
}

/// One line of the secret file.
struct Secret {
    text: String,
    key: Prk,
}

impl Secret {
    /// Derives the key of the server that uses this salt.
    fn key(&self, salt: &[u8; SALT_BYTES]) -> Option<LessSafeKey> {
        // Expansion fails only if the requested key is longer than HKDF can produce.
        self.key.expand(&[salt], &CHACHA20_POLY1305).ok().map(|key| LessSafeKey::new(UnboundKey::from(key)))
    }
}

fn read_secrets(lines: &[String]) -> Vec<Secret> {
    let key = |line: &String| Salt::new(HKDF_SHA256, KEY_CONTEXT).extract(line.as_bytes());
    lines.iter().map(|line| Secret { text: line.clone(), key: key(line) }).collect()
}

/// The key that seals this server's outgoing gossip. Each sealing key has its own random salt.
struct SealingKey {
    salt: [u8; SALT_BYTES],
    key: LessSafeKey,
    counter: u64,
}

impl SealingKey {
    fn new(secrets: &[Secret]) -> Result<Self> {
        let mut salt = [0; SALT_BYTES];
        SystemRandom::new().fill(&mut salt).map_err(|_| Error::internal("the system's random number generator failed"))?;
        let key = secrets.first().and_then(|secret| secret.key(&salt));
        Ok(Self { salt, key: key.ok_or_else(|| Error::internal("no key can be derived from the cluster's secret"))?, counter: 0 })
    }

    fn seal(&mut self, part: u8, text: &[u8], now_ms: u64) -> Result<Vec<u8>> {
        self.counter += 1;
        let mut datagram = Vec::with_capacity(HEADER_BYTES + text.len() + TAG_BYTES);
        datagram.extend([VERSION, part]);
        datagram.extend(self.salt);
        datagram.extend(now_ms.to_be_bytes());
        datagram.extend(self.counter.to_be_bytes());
        datagram.extend(text);
        let (header, text) = datagram.split_at_mut(HEADER_BYTES);
        let tag = self.key.seal_in_place_separate_tag(nonce(self.counter), Aad::from(header), text);
        datagram.extend(tag.map_err(|_| Error::internal("gossip is too long to be sealed"))?.as_ref());
        Ok(datagram)
    }
}

fn nonce(counter: u64) -> Nonce {
    let mut nonce = [0; NONCE_LEN];
    nonce[NONCE_LEN - 8..].copy_from_slice(&counter.to_be_bytes());
    Nonce::assume_unique_for_key(nonce)
}

/// The parsed fields of a datagram. No field can be trusted until the datagram has been authenticated.
struct SealedDatagram<'a> {
    header: &'a [u8],
    part: u8,
    salt: [u8; SALT_BYTES],
    sent_ms: u64,
    counter: u64,
    text_and_tag: &'a [u8],
}

impl<'a> SealedDatagram<'a> {
    fn parse(datagram: &'a [u8]) -> Option<Self> {
        let (header, text_and_tag) = datagram.split_at_checked(HEADER_BYTES)?;
        let (&[version, part], fields) = header.split_first_chunk()?;
        let (&salt, fields) = fields.split_first_chunk()?;
        let (&sent_ms, fields) = fields.split_first_chunk()?;
        let (&counter, _) = fields.split_first_chunk()?;
        let (sent_ms, counter) = (u64::from_be_bytes(sent_ms), u64::from_be_bytes(counter));
        (version == VERSION).then_some(Self { header, part, salt, sent_ms, counter, text_and_tag })
    }

    fn open(&self, key: &LessSafeKey) -> Option<Vec<u8>> {
        // Decrypt a copy, so that the next secret can be tried on the original.
        let mut text = self.text_and_tag.to_vec();
        let length = key.open_in_place(nonce(self.counter), Aad::from(self.header), &mut text).ok()?.len();
        text.truncate(length);
        Some(text)
    }
}

/// The state that this node keeps for each server process from which it receives gossip.
#[derive(Default)]
struct Sender {
    /// The sender's derived key. `None` after the secrets have changed, until the sender's next datagram arrives.
    key: Option<LessSafeKey>,
    window: ReplayWindow,
    /// The counter and the content of the first part of a split message, while its last part is outstanding.
    first_part: Option<(u64, Vec<u8>)>,
}

impl Sender {
    /// Reassembles a message, and returns it once it is complete. Two parts are joined only if they arrive
    /// consecutively. Otherwise the message is dropped, and gossip resends its content later.
    fn assemble(&mut self, part: u8, counter: u64, text: Vec<u8>) -> Option<Vec<u8>> {
        let first = self.first_part.take();
        match part {
            WHOLE => Some(text),
            FIRST_PART => {
                self.first_part = Some((counter, text));
                None
            }
            LAST_PART => {
                let (_, mut message) = first.filter(|&(first, _)| first.checked_add(1) == Some(counter))?;
                message.extend(text);
                Some(message)
            }
            _ => None,
        }
    }
}

/// A sliding window of received counters. The highest counter and the 127 below it are tracked individually, and all
/// lower counters count as received.
#[derive(Debug, Default)]
struct ReplayWindow {
    highest: u64,
    /// Bit `i` is set if the counter `highest - i` has been received.
    seen: u128,
}

impl ReplayWindow {
    fn is_new(&self, counter: u64) -> bool {
        let Some(behind) = self.highest.checked_sub(counter) else { return true };
        behind < u64::from(u128::BITS) && self.seen >> behind & 1 == 0
    }

    /// Marks a counter as received. `is_new` must have returned `true` for the counter.
    fn insert(&mut self, counter: u64) {
        if let Some(ahead) = counter.checked_sub(self.highest) {
            self.seen = self.seen.checked_shl(u32::try_from(ahead).unwrap_or(u32::MAX)).unwrap_or(0);
            self.highest = counter;
        }
        self.seen |= 1 << (self.highest - counter);
    }
}
