//! Tests of hash slots that two servers own: which server gets a request, and how a read continues when a server fails.

use std::collections::BTreeMap;
use std::sync::Arc;

use flightcache::{Client, ErrorKind, ScanStats, SlotMap};
use flightcache_proto::Slot;
use flightcache_proto::route::NO_EPOCH;
use futures::TryStreamExt as _;
use tokio::sync::{Barrier, Notify};

use crate::fake::{
    Fake, HIGH, Step, URL, endpoint, failure, gone, halves, nodes, numbers, plan, read, rows, rude, script, shared, stop_clock,
    then, versioned, whole,
};

/// Starts two servers, of which the first has the slot map `map`. Every scan consists of a single request for the slot `HIGH`.
async fn pair(map: fn(u64, Option<String>, Option<String>) -> SlotMap) -> (Fake, Fake) {
    let (low, high) = (Fake::start().await, Fake::start().await);
    low.answer_map(&map(1, Some(low.uri()), Some(high.uri())));
    low.answer_plan(Ok(plan([endpoint("a", HIGH, 1)])));
    (low, high)
}

/// Starts two servers that both own the slot `HIGH`, and connects a client to the first.
async fn two() -> (Fake, Fake, Client) {
    let (low, high) = pair(shared).await;
    let client = low.connect().await;
    (low, high, client)
}

fn broken() -> Step {
    Step::Fail(gone("killed"))
}

fn without_store() -> Step {
    Step::Fail(failure(ErrorKind::Unavailable, "the store does not answer"))
}

#[tokio::test]
async fn where_one_owner_cannot_reach_the_store_another_may() {
    let _clock = stop_clock();
    let (low, high, client) = two().await;
    high.answer_get("a", vec![without_store()]);
    low.answer_get("a", rows([1, 2]));
    assert_eq!(read(&client).await, (vec![1, 2], None));
    assert_eq!((high.counts().gets.len(), low.counts().gets.len(), low.counts().maps), (1, 1, 1), "the map is right");
    // The failure does not mark the server as unhealthy, so the next scan tries the same server again.
    assert_eq!(read(&client).await, (vec![1, 2], None));
    assert_eq!(high.counts().gets.len(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn where_the_only_owner_cannot_reach_the_store_somebody_else_may() {
    let (low, high) = pair(halves).await;
    high.answer_get("a", then(versioned(7, [1]), without_store()));
    low.answer_get("a", versioned(7, [1, 2]));
    assert_eq!(read(&low.connect().await).await, (vec![1, 2], None));
    assert_eq!(
        (high.counts().epochs, low.counts().epochs),
        (vec![Some(1)], vec![Some(NO_EPOCH)]),
        "it is told that no slot is meant"
    );
}

#[tokio::test]
async fn a_store_that_is_gone_is_not_waited_for() {
    for both_own in [false, true] {
        let _clock = stop_clock();
        let (low, high) = pair(if both_own { shared } else { halves }).await;
        for fake in [&low, &high] {
            fake.answer_get("a", vec![without_store()]);
        }
        // The clock is paused so that the first attempt is not hedged. Resume it after the second attempt, because the third
        // attempt waits for a back-off timer.
        let resume = async {
            low.until("the second attempt arrives", |counts| !counts.gets.is_empty()).await;
            tokio::time::resume();
        };
        let client = low.connect().await;
        let ((delivered, error), ()) = tokio::join!(read(&client), resume);
        assert_eq!((delivered, error.unwrap().kind), (vec![], ErrorKind::Unavailable));
        assert_eq!((high.counts().gets.len(), low.counts().gets.len()), (2, 1));
        assert_eq!(low.counts().maps, 1);
    }
}

#[tokio::test]
async fn a_share_goes_on_where_it_broke_off_in_batches_of_other_sizes() {
    let _clock = stop_clock();
    let (low, high, client) = two().await;
    high.answer_get("a", then(versioned(7, [1, 2, 3]), broken()));
    let stats = ScanStats { versions: 7, ..Default::default() };
    low.answer_get("a", script(&[(numbers([1, 2]), stats), (numbers([3, 4, 5]), stats)]));
    assert_eq!(read(&client).await, (vec![1, 2, 3, 4, 5], None));
    assert_eq!((high.counts().gets.len(), low.counts().gets.len()), (1, 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_answer_may_follow_objects_of_which_it_sent_nothing() {
    let (_low, high, client) = two().await;
    let stats = |versions| ScanStats { versions, ..Default::default() };
    high.answer_get("a", script(&[(numbers([1]), stats(7)), (numbers([2]), stats(8))]));
    assert_eq!(read(&client).await, (vec![1, 2], None));
}

#[tokio::test]
async fn rows_of_two_versions_are_never_joined() {
    let _clock = stop_clock();
    let (low, high, client) = two().await;
    high.answer_get("a", then(versioned(7, [1, 2]), broken()));
    low.answer_get("a", versioned(8, [1, 2, 3, 4]));
    let (delivered, error) = read(&client).await;
    assert_eq!((delivered, error.unwrap().kind), (vec![1, 2], ErrorKind::Changed));

    let (low, high, client) = two().await;
    high.answer_get("a", then(versioned(7, [1, 2, 3]), broken()));
    low.answer_get("a", versioned(7, [1]));
    let (delivered, error) = read(&client).await;
    assert_eq!((delivered, error.unwrap().kind), (vec![1, 2, 3], ErrorKind::Changed), "fewer rows than came before");
}

#[tokio::test]
async fn without_versions_what_broke_off_is_an_error() {
    let _clock = stop_clock();
    let (low, high, client) = two().await;
    high.answer_get("a", then(rows([1, 2]), broken()));
    low.answer_get("a", rows([1, 2, 3, 4]));
    let (delivered, error) = read(&client).await;
    assert_eq!((delivered, error.unwrap().kind), (vec![1, 2], ErrorKind::Unavailable));
}

#[tokio::test(flavor = "multi_thread")]
async fn where_the_only_owner_is_gone_who_comes_next_is_asked_at_once() {
    let (low, next, last) = (Fake::start().await, Fake::start().await, Fake::start().await);
    let rude = rude().await;
    let locations = [low.uri(), rude, next.uri(), last.uri()].map(Some);
    let map = SlotMap::new(1, nodes(&locations, |slot| usize::from(slot.get() == HIGH)), 1, BTreeMap::new()).unwrap();
    // The slot map decides which node takes over a slot, regardless of the order of the nodes in `locations`.
    let successor = map.successors(Slot::try_from(HIGH).unwrap()).next().unwrap();
    let fakes = [&low, &next, &last];
    let asked = fakes.iter().position(|fake| successor.uri == Some(fake.uri())).unwrap();
    low.answer_map(&map);
    low.answer_plan(Ok(plan([endpoint("a", HIGH, 1)])));
    fakes[asked].answer_get("a", versioned(7, [1, 2]));
    let client = low.connect().await;
    for _ in 0..2 {
        assert_eq!(read(&client).await, (vec![1, 2], None));
    }
    let gets: Vec<usize> = fakes.iter().map(|fake| fake.counts().gets.len()).collect();
    assert_eq!((gets.iter().sum::<usize>(), gets[asked]), (2, 2), "{gets:?}");
    assert_eq!(client.failed_requests(), 1, "the second time it is known");
    assert_eq!(fakes[asked].counts().epochs, [Some(NO_EPOCH); 2], "it is told that no slot is meant");

    // The owner fails in the middle of a response.
    let (low, high) = pair(halves).await;
    high.answer_get("a", then(versioned(7, [1]), broken()));
    low.answer_get("a", versioned(7, [1, 2]));
    let client = low.connect().await;
    assert_eq!(read(&client).await, (vec![1, 2], None));
    assert_eq!(client.failed_requests(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_is_gone_costs_one_request() {
    let (low, high) = (Fake::start().await, Fake::start().await);
    let locations = [low.uri(), rude().await, high.uri()].map(Some);
    low.answer_map(&SlotMap::new(1, nodes(&locations, |_| 1), 1, BTreeMap::new()).unwrap());
    for fake in [&low, &high] {
        fake.answer_plan(Ok(plan([endpoint("a", HIGH, 1)])));
        fake.answer_get("a", versioned(7, [1, 2]));
    }
    let client = low.connect().await;
    for _ in 0..4 {
        assert_eq!(read(&client).await, (vec![1, 2], None));
    }
    assert_eq!(client.failed_requests(), 1, "neither plans nor shares are asked of it again");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_owner_that_answers_again_is_asked_again() {
    let (low, high) = pair(halves).await;
    low.answer_get("a", rows([1]));
    high.answer_get("a", vec![broken()]);
    high.answer_get("a", rows([2]));
    let client = low.connect().await;
    assert_eq!(read(&client).await, (vec![1], None), "in its place");
    let deadline = tokio::time::Instant::now() + std::time::Duration::from_mins(1);
    while read(&client).await.0 != [2] {
        assert!(tokio::time::Instant::now() < deadline, "it is doubted for good");
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    }
    assert_eq!(client.failed_requests(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn where_nobody_answers_it_is_asked_again() {
    let (low, high) = pair(halves).await;
    low.answer_get("a", vec![broken()]);
    // Fail five times, which would exhaust the retries for a single server. With a cluster, the client keeps retrying, to give
    // the other nodes time to notice the failure.
    for _ in 0..5 {
        high.answer_get("a", vec![broken()]);
    }
    high.answer_get("a", versioned(7, [1, 2]));
    let client = low.connect().await;
    assert_eq!(read(&client).await, (vec![1, 2], None));
    assert!(client.failed_requests() >= 6, "{}", client.failed_requests());
    assert!(!low.counts().gets.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn an_owner_that_is_gone_has_the_other_asked_at_once() {
    let low = Fake::start().await;
    let (_port, deserted) = crate::fake::deserted();
    low.answer_map(&shared(1, Some(low.uri()), Some(deserted)));
    low.answer_plan(Ok(plan([endpoint("a", HIGH, 1)])));
    low.answer_get("a", rows([1]));
    assert_eq!(read(&low.connect().await).await, (vec![1], None));
}

#[tokio::test]
async fn the_owner_with_less_to_do_is_asked() {
    let _clock = stop_clock();
    let (low, high, client) = two().await;
    for fake in [&low, &high] {
        fake.answer_get("a", then(rows([1]), Step::Hang));
    }
    let mut open = Vec::new();
    for _ in 0..4 {
        let mut stream = client.scan(URL).send().await.unwrap();
        stream.try_next().await.unwrap();
        open.push(stream);
    }
    assert_eq!((low.counts().gets.len(), high.counts().gets.len()), (2, 2));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_owner_does_not_keep_a_share() {
    let (low, high, client) = two().await;
    // The hedged request must not finish before the original request reaches the slow server. Otherwise there would be no
    // cancellation to observe.
    let both = Step::Meet(Arc::new(Barrier::new(2)));
    high.answer_get("a", vec![both.clone(), Step::Hang]);
    low.answer_get("a", [vec![both], rows([1, 2])].concat());
    assert_eq!(read(&client).await, (vec![1, 2], None));
    assert_eq!(client.hedged_requests(), 1);
    high.until("what was too slow is given up", |counts| counts.abandoned == 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_owner_that_says_nothing_is_left_once_the_others_have_lost_it() {
    let (low, high) = pair(halves).await;
    high.answer_get("a", then(versioned(7, [1, 2]), Step::Hang));
    low.answer_get("a", versioned(7, [1, 2, 3]));
    let client = low.connect().await;
    low.answer_map(&whole(2, &low));
    let stops = async {
        high.until("two rows were sent", |counts| counts.frames == 3).await;
        high.stand_still();
    };
    let (answer, ()) = tokio::join!(read(&client), stops);
    assert_eq!(answer, (vec![1, 2, 3], None));
    assert_eq!(client.failed_requests(), 1);
}

/// Runs a scan whose response pauses for a long time before the frame at index `pauses_at`. Asserts that the slot map is
/// fetched only when the client connects.
async fn read_slowly(map: fn(u64, Option<String>, Option<String>) -> SlotMap, pauses_at: usize) {
    let (low, high) = pair(map).await;
    let goes_on = [Arc::new(Notify::new()), Arc::new(Notify::new())];
    for (fake, goes_on) in [&low, &high].into_iter().zip(&goes_on) {
        let mut steps = versioned(7, [1, 2]);
        steps.insert(pauses_at, Step::Await(Arc::clone(goes_on)));
        fake.answer_get("a", steps);
    }
    let client = low.connect().await;
    let pauses = async {
        high.until("whether it is there was asked, twice", |counts| counts.pings >= 2).await;
        for goes_on in &goes_on {
            goes_on.notify_one();
        }
    };
    let (answer, ()) = tokio::join!(read(&client), pauses);
    assert_eq!(answer, (vec![1, 2], None));
    assert_eq!((low.counts().maps, high.counts().maps, client.failed_requests()), (1, 0, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_data_has_no_map_fetched() {
    // Three cases: a pause before the first frame, a pause in the middle of the response, and a pause while a second server is
    // available for hedging.
    tokio::join!(read_slowly(halves, 0), read_slowly(halves, 2), read_slowly(shared, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn who_says_that_a_slot_moved_is_asked_where_to() {
    let (seed, low, high) = (Fake::start().await, Fake::start().await, Fake::start().await);
    // The server that the client first connects to still has the old slot map.
    seed.answer_map(&halves(1, Some(low.uri()), Some(low.uri())));
    low.answer_map(&halves(2, Some(low.uri()), Some(high.uri())));
    low.answer_plan(Ok(plan([endpoint("a", HIGH, 1)])));
    low.answer_get("a", vec![Step::Fail(failure(ErrorKind::Moved, "not here"))]);
    high.answer_get("a", rows([7]));
    let client = seed.connect().await;
    assert_eq!(read(&client).await, (vec![7], None));
    assert_eq!((seed.counts().maps, low.counts().maps, client.failed_requests()), (1, 1, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn servers_that_send_each_other_the_client_get_it_twice_only() {
    let (low, high) = (Fake::start().await, Fake::start().await);
    low.answer_map(&whole(1, &low));
    low.answer_plan(Ok(plan([endpoint("a", HIGH, 1)])));
    for fake in [&low, &high] {
        fake.answer_get("a", vec![Step::Fail(failure(ErrorKind::Moved, "not here"))]);
        fake.answer_get("a", vec![Step::Fail(failure(ErrorKind::Moved, "not here either"))]);
        // The third request carries `NO_EPOCH`, which tells the server to serve it even if it does not own the slot.
        fake.answer_get("a", rows([7]));
    }
    assert_eq!(read(&low.connect().await).await, (vec![7], None));
    assert_eq!(low.counts().epochs, [Some(1), Some(1), Some(NO_EPOCH)]);
}

#[tokio::test]
async fn any_server_tells_the_map_when_the_seed_is_gone() {
    let _clock = stop_clock();
    let (seed, low) = (Fake::start().await, Fake::start().await);
    seed.answer_map(&halves(1, Some(low.uri()), Some(low.uri())));
    low.answer_map(&halves(2, Some(low.uri()), Some(low.uri())));
    seed.answer_map_with(Err(gone("killed")));
    let client = seed.connect().await;
    assert_eq!(client.slot_map().await.unwrap().epoch(), 2);
    assert_eq!(client.slot_map().await.unwrap().epoch(), 2);
    assert_eq!((seed.counts().maps, low.counts().maps), (2, 2), "who answered is asked first");
}

#[tokio::test]
async fn the_owner_that_says_it_has_less_to_do_is_asked() {
    let _clock = stop_clock();
    let (low, high, client) = two().await;
    for fake in [&low, &high] {
        fake.answer_get("a", rows([1]));
    }
    high.tell_answers_beside(3);
    low.tell_answers_beside(2);
    for _ in 0..4 {
        assert_eq!(read(&client).await, (vec![1], None));
    }
    assert_eq!((high.counts().gets.len(), low.counts().gets.len()), (1, 3), "of the other nothing was known at first");
    low.tell_answers_beside(4);
    for _ in 0..2 {
        read(&client).await;
    }
    assert_eq!((high.counts().gets.len(), low.counts().gets.len()), (2, 4));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_map_is_fetched_once_for_all_shares_that_moved() {
    let (seed, low, high) = (Fake::start().await, Fake::start().await, Fake::start().await);
    seed.answer_map(&halves(1, Some(low.uri()), Some(low.uri())));
    low.answer_map(&halves(2, Some(low.uri()), Some(high.uri())));
    let shares = ["0", "1", "2", "3"];
    low.answer_plan(Ok(plan(shares.map(|share| endpoint(share, HIGH, 1)))));
    // All four requests get the error `Moved` at the same time.
    let all = Arc::new(Barrier::new(shares.len()));
    for (value, share) in shares.iter().enumerate() {
        let moved = Step::Fail(failure(ErrorKind::Moved, "not here"));
        low.answer_get(share, vec![Step::Meet(Arc::clone(&all)), moved]);
        high.answer_get(share, rows([value as i64]));
    }
    let client = seed.connect().await;
    assert_eq!(read(&client).await, (vec![0, 1, 2, 3], None));
    assert_eq!((low.counts().maps, client.route_lookups()), (1, 2));
    assert_eq!((low.counts().gets.len(), high.counts().gets.len()), (4, 4));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_map_of_a_part_that_is_lost_is_left() {
    let (low, high) = pair(halves).await;
    // Simulate a network partition: `high` believes that it is the only node left, and sends a slot map with a far higher
    // version than the other nodes have.
    high.answer_map(&whole(1_000, &high));
    high.answer_get("a", vec![Step::Fail(failure(ErrorKind::Moved, "all is mine, as of epoch 1000"))]);
    high.answer_get("a", vec![broken()]);
    low.answer_map(&whole(2, &low));
    low.answer_get("a", rows([7]));
    let client = low.connect().await;
    assert_eq!(read(&client).await, (vec![7], None));
    assert_eq!((high.counts().gets.len(), client.slot_map().await.unwrap().epoch()), (2, 2));
}
