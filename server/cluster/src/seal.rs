//! Seals gossip, so that only those who have the cluster's secret can send or read it.
//!
//! ```text
//!  version 1 | part 1 | salt 16 | time 8 | counter 8 | message, encrypted | tag 16      (lengths in bytes, big-endian)
//!  \------------ authenticated, in clear ------------/
//! ```
//!
//! 1. A server draws a random salt when it starts. The secret and the salt give its key: HKDF-SHA256 (RFC 5869).
//! 2. The message is encrypted with ChaCha20-Poly1305 (RFC 8439). The counter is the nonce: it only grows, so none is used twice.
//! 3. The receiver remembers which counters of a salt it has seen, and refuses replays (RFC 4303, section 3.4.3).
//! 4. It refuses a datagram whose time differs from its own clock by more than [`MAX_CLOCK_DIFFERENCE`].
//!
//! The time is there for receivers that have seen nothing yet: after a restart they could not tell an old datagram from a new one.
//! It is checked for senders that are known, too. Otherwise a node with a wrong clock would be heard by those that knew it before,
//! and by no others, and they would not agree on a slot map. So it is heard by nobody until its clock is right.
//!
//! What remains: for a minute, a datagram may be repeated to a node that has not seen it, or come from another address than it was
//! sent from. It says what its sender said, and gossip puts up with messages that come late, twice or in another order.
//!
//! To replace a secret: add the new one as the second line on all servers, then make it the first, then delete the old one.

#[cfg(test)]
mod tests;

use std::fmt;
use std::num::NonZeroUsize;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use flightcache_proto::{Error, Result};
use lru::LruCache;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hkdf::{HKDF_SHA256, Prk, Salt};
use ring::rand::{SecureRandom, SystemRandom};

pub const MAX_CLOCK_DIFFERENCE: Duration = Duration::from_mins(1);
/// The longest datagram that UDP over IPv4 has. chitchat's messages may be as long.
pub(super) const MAX_DATAGRAM_BYTES: usize = 65_507;
/// Longer messages travel in two parts.
const MAX_TEXT_BYTES: usize = MAX_DATAGRAM_BYTES - HEADER_BYTES - TAG_BYTES;
const HEADER_BYTES: usize = 2 + SALT_BYTES + 8 + 8;
const SALT_BYTES: usize = 16;
const TAG_BYTES: usize = 16;
const VERSION: u8 = 1;
/// Keeps these keys apart from others that are made of the same secret.
const KEY_CONTEXT: &[u8] = b"flightcache gossip 1";
/// Senders that are remembered. Only those with the secret are; each start of a server is one.
const MAX_SENDERS: NonZeroUsize = NonZeroUsize::new(4_096).unwrap();

/// What part of a message a datagram has.
const WHOLE: u8 = 0;
const FIRST_PART: u8 = 1;
const LAST_PART: u8 = 2;

/// The keys of one server's gossip. Clones share them.
#[derive(Clone)]
pub struct GossipKeys(Arc<Mutex<KeyRing>>);

struct KeyRing {
    secrets: Vec<Secret>,
    sealing: SealingKey,
    senders: LruCache<[u8; SALT_BYTES], Sender>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Refusal {
    /// It was not sealed with a secret of this cluster, or changed on its way.
    NotAuthentic,
    Replayed,
    /// It is authentic, but of another time.
    ClockDifference(Duration),
    /// It is authentic, but not what this version of gossip sends.
    NotDecoded,
}

impl GossipKeys {
    /// Of the lines of the cluster's secret file: the first seals, all open.
    pub fn read(secrets: &[String]) -> Result<Self> {
        let secrets = read_secrets(secrets);
        let sealing = SealingKey::new(&secrets)?;
        Ok(Self(Arc::new(Mutex::new(KeyRing { secrets, sealing, senders: LruCache::new(MAX_SENDERS) }))))
    }

    /// Changes the secrets from the next datagram on. After an error they are what they were.
    pub fn replace(&self, secrets: &[String]) -> Result<()> {
        let secrets = read_secrets(secrets);
        let mut ring = self.ring();
        if secrets.iter().map(|secret| &secret.text).eq(ring.secrets.iter().map(|secret| &secret.text)) {
            return Ok(());
        }
        ring.sealing = SealingKey::new(&secrets)?;
        ring.secrets = secrets;
        // Their secret may be gone. What has been seen of them still counts.
        ring.senders.iter_mut().for_each(|(_, sender)| sender.key = None);
        Ok(())
    }

    /// Seals a message. It makes one datagram, or two if it is too long for one.
    pub(super) fn seal(&self, message: &[u8], now_ms: u64) -> Result<Vec<Vec<u8>>> {
        let mut ring = self.ring();
        let Some((first, last)) = message.split_at_checked(MAX_TEXT_BYTES).filter(|(_, last)| !last.is_empty()) else {
            return Ok(vec![ring.sealing.seal(WHOLE, message, now_ms)?]);
        };
        Ok(vec![ring.sealing.seal(FIRST_PART, first, now_ms)?, ring.sealing.seal(LAST_PART, last, now_ms)?])
    }

    /// Opens a datagram. Returns the message once all of it is there.
    pub(super) fn open(&self, datagram: &[u8], now_ms: u64) -> Result<Option<Vec<u8>>, Refusal> {
        self.ring().open(datagram, now_ms)
    }

    fn ring(&self) -> MutexGuard<'_, KeyRing> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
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
        // Nothing changes before the datagram is known to be authentic, not even the order in which senders are forgotten.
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
    /// The key of the server that drew this salt.
    fn key(&self, salt: &[u8; SALT_BYTES]) -> Option<LessSafeKey> {
        // Fails only for keys that are longer than HKDF can make.
        self.key.expand(&[salt], &CHACHA20_POLY1305).ok().map(|key| LessSafeKey::new(UnboundKey::from(key)))
    }
}

fn read_secrets(lines: &[String]) -> Vec<Secret> {
    let key = |line: &String| Salt::new(HKDF_SHA256, KEY_CONTEXT).extract(line.as_bytes());
    lines.iter().map(|line| Secret { text: line.clone(), key: key(line) }).collect()
}

/// Seals what this server sends. It is used with one salt only, which no other key has.
struct SealingKey {
    salt: [u8; SALT_BYTES],
    key: LessSafeKey,
    counter: u64,
}

impl SealingKey {
    fn new(secrets: &[Secret]) -> Result<Self> {
        let mut salt = [0; SALT_BYTES];
        SystemRandom::new().fill(&mut salt).map_err(|_| Error::internal("the system has no random numbers"))?;
        let key = secrets.first().and_then(|secret| secret.key(&salt));
        Ok(Self { salt, key: key.ok_or_else(|| Error::internal("the cluster's secret gives no key"))?, counter: 0 })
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

/// A datagram's fields. None of them can be trusted before it has been opened.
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
        // A copy, for the next secret to be tried on.
        let mut text = self.text_and_tag.to_vec();
        let length = key.open_in_place(nonce(self.counter), Aad::from(self.header), &mut text).ok()?.len();
        text.truncate(length);
        Some(text)
    }
}

/// What is known of another server since its start.
#[derive(Default)]
struct Sender {
    /// `None` after the secrets have changed, until it is heard again.
    key: Option<LessSafeKey>,
    window: ReplayWindow,
    /// A message's first part, with its counter.
    first_part: Option<(u64, Vec<u8>)>,
}

impl Sender {
    /// Puts parts together that came one after the other. Gossip sends anew what is lost.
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

/// The counters that have come: those up to 127 below the highest one by name, and all below them.
#[derive(Debug, Default)]
struct ReplayWindow {
    highest: u64,
    /// Bit `i` says whether `highest - i` has come.
    seen: u128,
}

impl ReplayWindow {
    fn is_new(&self, counter: u64) -> bool {
        let Some(behind) = self.highest.checked_sub(counter) else { return true };
        behind < u64::from(u128::BITS) && self.seen >> behind & 1 == 0
    }

    /// Takes a counter in that is new.
    fn insert(&mut self, counter: u64) {
        if let Some(ahead) = counter.checked_sub(self.highest) {
            self.seen = self.seen.checked_shl(u32::try_from(ahead).unwrap_or(u32::MAX)).unwrap_or(0);
            self.highest = counter;
        }
        self.seen |= 1 << (self.highest - counter);
    }
}
