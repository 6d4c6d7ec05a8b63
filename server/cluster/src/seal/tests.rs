use std::collections::HashSet;

use proptest::prelude::*;

use super::*;

const NOW_MS: u64 = 1_700_000_000_000;
const MINUTE_MS: u64 = 60_000;

fn secret(of: u8) -> String {
    format!("{of:064x}")
}

fn keys(secrets: &[u8]) -> GossipKeys {
    GossipKeys::read(&secrets.iter().copied().map(secret).collect::<Vec<_>>()).unwrap()
}

/// Seals a message that fits into one datagram, and returns that datagram.
fn sealed(keys: &GossipKeys, message: &[u8]) -> Vec<u8> {
    let [datagram] = keys.seal(message, NOW_MS).unwrap().try_into().unwrap();
    datagram
}

#[test]
fn who_has_the_secret_reads_it_once() {
    let (sender, receiver) = (keys(&[1]), keys(&[1]));
    let datagram = sealed(&sender, b"hello");
    assert!(!datagram.windows(5).any(|window| window == b"hello"));
    assert_eq!(receiver.open(&datagram, NOW_MS), Ok(Some(b"hello".to_vec())));
    assert_eq!(receiver.open(&datagram, NOW_MS), Err(Refusal::Replayed));
    assert_eq!(keys(&[2]).open(&datagram, NOW_MS), Err(Refusal::NotAuthentic));
    // Sealing the same message again produces a different datagram.
    let again = sealed(&sender, b"hello");
    assert_ne!(datagram[HEADER_BYTES..], again[HEADER_BYTES..]);
    assert_eq!(receiver.open(&again, NOW_MS), Ok(Some(b"hello".to_vec())));
}

#[test]
fn no_bit_may_be_flipped() {
    let (sender, receiver) = (keys(&[1]), keys(&[1]));
    let datagram = sealed(&sender, b"hello");
    // Run once while the receiver does not know the sender, and once when it does.
    for _ in 0..2 {
        for bit in 0..datagram.len() * 8 {
            let mut flipped = datagram.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(receiver.open(&flipped, NOW_MS).is_err(), "bit {bit}");
        }
        assert!(receiver.open(&sealed(&sender, b"known"), NOW_MS).is_ok());
    }
    for length in 0..datagram.len() {
        assert_eq!(receiver.open(&datagram[..length], NOW_MS), Err(Refusal::NotAuthentic), "{length} bytes");
    }
    assert_eq!(receiver.open(&datagram, NOW_MS), Ok(Some(b"hello".to_vec())), "none of them changed what the receiver knows");
}

#[test]
fn after_a_restart_old_datagrams_are_refused() {
    let sender = keys(&[1]);
    let datagram = sealed(&sender, b"hello");
    for difference in [MINUTE_MS + 1, 1_000 * MINUTE_MS] {
        let refusal = Err(Refusal::ClockDifference(Duration::from_millis(difference)));
        assert_eq!(keys(&[1]).open(&datagram, NOW_MS + difference), refusal);
        assert_eq!(keys(&[1]).open(&datagram, NOW_MS - difference), refusal, "nor may clocks be ahead");
    }
    for now_ms in [NOW_MS - MINUTE_MS, NOW_MS + MINUTE_MS] {
        assert!(keys(&[1]).open(&datagram, now_ms).is_ok());
    }
    // The time is also checked for a sender that the receiver already knows.
    let receiver = keys(&[1]);
    assert!(receiver.open(&datagram, NOW_MS).is_ok());
    assert!(receiver.open(&sealed(&sender, b"late"), NOW_MS + MINUTE_MS + 1).is_err());
}

#[test]
fn a_secret_can_be_replaced_in_three_steps() {
    let (one, other) = (keys(&[1]), keys(&[1]));
    let before = sealed(&one, b"before");
    let lines = |secrets: &[u8]| secrets.iter().copied().map(secret).collect::<Vec<_>>();
    for secrets in [[1, 2].as_slice(), &[2, 1], &[2]] {
        // Change the secrets on one server at a time.
        for changing in [&one, &other] {
            changing.replace(&lines(secrets)).unwrap();
            for (sender, receiver) in [(&one, &other), (&other, &one)] {
                assert_eq!(receiver.open(&sealed(sender, b"hello"), NOW_MS), Ok(Some(b"hello".to_vec())), "{secrets:?}");
            }
        }
    }
    assert_eq!(other.open(&before, NOW_MS), Err(Refusal::NotAuthentic), "the old secret is worth nothing");
}

#[test]
fn replacing_secrets_forgets_no_datagram() {
    let (sender, receiver) = (keys(&[1]), keys(&[1]));
    let datagram = sealed(&sender, b"hello");
    assert!(receiver.open(&datagram, NOW_MS).is_ok());
    receiver.replace(&[secret(2), secret(1)]).unwrap();
    assert_eq!(receiver.open(&datagram, NOW_MS), Err(Refusal::Replayed));
    assert!(receiver.open(&sealed(&sender, b"hello"), NOW_MS).is_ok());
    receiver.replace(&[secret(2)]).unwrap();
    assert_eq!(receiver.open(&sealed(&sender, b"hello"), NOW_MS), Err(Refusal::NotAuthentic), "though the sender was known");
}

#[test]
fn no_secrets_change_nothing() {
    assert!(GossipKeys::read(&[]).is_err());
    let (sender, receiver) = (keys(&[1]), keys(&[1]));
    assert!(receiver.replace(&[]).is_err());
    assert!(receiver.open(&sealed(&sender, b"hello"), NOW_MS).is_ok());
    assert_eq!(format!("{receiver:?}"), "GossipKeys { .. }");
}

#[test]
fn the_longest_messages_travel_in_two_parts() {
    let (sender, receiver) = (keys(&[1]), keys(&[1]));
    let message = |length: usize| (0..length).map(|at| at as u8).collect::<Vec<_>>();
    assert_eq!(sealed(&sender, &message(MAX_TEXT_BYTES)).len(), MAX_DATAGRAM_BYTES);
    for length in [MAX_TEXT_BYTES + 1, MAX_DATAGRAM_BYTES] {
        let [first, last] = sender.seal(&message(length), NOW_MS).unwrap().try_into().unwrap();
        assert!(first.len() <= MAX_DATAGRAM_BYTES && last.len() <= MAX_DATAGRAM_BYTES);
        assert_eq!(receiver.open(&first, NOW_MS), Ok(None));
        assert_eq!(receiver.open(&last, NOW_MS), Ok(Some(message(length))));
    }
    // Parts of different messages are not joined, and neither are parts that arrive out of order.
    let [first, last] = sender.seal(&message(MAX_DATAGRAM_BYTES), NOW_MS).unwrap().try_into().unwrap();
    let [other_first, other_last] = sender.seal(&message(MAX_DATAGRAM_BYTES), NOW_MS).unwrap().try_into().unwrap();
    for part in [first, other_last, last, other_first] {
        assert_eq!(receiver.open(&part, NOW_MS), Ok(None));
    }
    assert!(receiver.open(&sealed(&sender, b"hello"), NOW_MS).unwrap().is_some());
}

#[test]
fn strangers_are_not_remembered() {
    let (stranger, sender, receiver) = (keys(&[2]), keys(&[1]), keys(&[1]));
    assert!(receiver.open(&sealed(&sender, b"hello"), NOW_MS).is_ok());
    for _ in 0..10 {
        assert!(receiver.open(&sealed(&stranger, b"hello"), NOW_MS).is_err());
        assert!(receiver.open(&sealed(&keys(&[1]), b"hello"), NOW_MS + 2 * MINUTE_MS).is_err());
    }
    assert_eq!(receiver.0.lock().senders.len(), 1);
}

proptest! {
    #[test]
    fn what_is_sealed_opens_and_what_is_changed_does_not(
        message in prop::collection::vec(any::<u8>(), 0..2_000), at in any::<prop::sample::Index>(), change in 1..=u8::MAX,
    ) {
        let (sender, receiver) = (keys(&[1, 2]), keys(&[3, 1]));
        let datagram = sealed(&sender, &message);
        let mut changed = datagram.clone();
        changed[at.index(datagram.len())] ^= change;
        prop_assert_eq!(receiver.open(&changed, NOW_MS), Err(Refusal::NotAuthentic));
        prop_assert_eq!(receiver.open(&datagram, NOW_MS), Ok(Some(message)));
    }

    #[test]
    fn garbage_is_refused(mut datagram in prop::collection::vec(any::<u8>(), 0..200), is_of_version in any::<bool>()) {
        if let Some(version) = datagram.first_mut().filter(|_| is_of_version) {
            *version = VERSION;
        }
        prop_assert_eq!(keys(&[1]).open(&datagram, NOW_MS), Err(Refusal::NotAuthentic));
    }

    /// Compares the replay window with a model that remembers every counter.
    #[test]
    fn each_counter_is_new_once(steps in prop::collection::vec((any::<bool>(), 0_u64..200), 1..300), start in 0..u64::MAX / 2) {
        let (mut window, mut seen) = (ReplayWindow::default(), HashSet::new());
        let mut highest = 0_u64;
        for (is_ahead, by) in steps {
            let counter = match highest {
                0 => start,
                _ if is_ahead => highest + by,
                _ => highest.saturating_sub(by),
            };
            let is_new = !seen.contains(&counter) && (counter > highest || highest - counter < 128);
            prop_assert_eq!(window.is_new(counter), is_new, "{} at {}", counter, highest);
            if is_new {
                window.insert(counter);
                seen.insert(counter);
                highest = highest.max(counter);
            }
        }
    }
}
