//! Calls that a client retries, or that arrive late.

use super::*;

/// The response to the first attempt was late or lost.
#[test]
fn a_repeated_compare_and_set_finds_its_own_write() {
    let mut fixture = new_fixture(1);
    fixture.deliver_chosen(None, 1, &rival_proposal(2, 1, None));
    fixture.call(&compare_and_set(1, "x"));
    let (_, _, own_value) = fixture.expect_proposal();
    // The value was chosen, but the node crashed before responding.
    let mut fixture = new_fixture(1);
    fixture.call(&compare_and_set(1, "x"));
    let read_token = fixture.expect_read();
    fixture.complete_read(read_token, 2, &own_value);
    assert_eq!(fixture.take_outcome(), written_outcome(2));
    // A different value with the same identity is a different call.
    let mut fixture = new_fixture(1);
    fixture.call(&compare_and_set(1, "y"));
    let read_token = fixture.expect_read();
    fixture.complete_read(read_token, 2, &own_value);
    assert_eq!(fixture.take_outcome(), mismatch_outcome(2));
}

/// The client has retried on another node meanwhile, as `cargo xtask kv` does.
#[test]
fn a_repeated_put_finds_its_own_write() {
    let previous_value = rival_proposal(2, 1, None);
    let mut fixture = new_fixture(1);
    fixture.deliver_chosen(None, 1, &previous_value);
    fixture.call(&put("x"));
    let (_, _, own_value) = fixture.expect_proposal();
    for is_cached in [false, true] {
        let mut fixture = new_fixture(1);
        if is_cached {
            fixture.deliver_chosen(None, 2, &own_value);
        }
        fixture.call(&put("x"));
        if !is_cached {
            let (token, version, _) = fixture.expect_proposal();
            fixture.deliver_superseded(token, version, false);
        }
        let read_token = fixture.expect_read();
        fixture.complete_read(read_token, 2, &own_value);
        assert_eq!(fixture.take_outcome(), written_outcome(2));
        fixture.call(&put("y"));
        assert_eq!(fixture.expect_proposal().1, 3, "the next call is another");
    }
}

/// Clients without sessions may use the same identity for all their calls.
#[test]
fn a_put_with_the_identity_of_an_earlier_put_is_written() {
    let mut fixture = new_fixture(1);
    fixture.deliver_chosen(None, 1, &rival_proposal(2, 1, None));
    fixture.call(&put("x"));
    let (token, _, first_value) = fixture.expect_proposal();
    fixture.deliver_chosen(Some(token), 2, &first_value);
    assert_eq!(fixture.take_outcome(), written_outcome(2));
    let newer_value = rival_proposal(3, 3, Some(&first_value));

    // This node has not learned the later value.
    fixture.call_count = 0;
    fixture.call(&put("x"));
    let read_token = fixture.expect_read();
    fixture.complete_read(read_token, 3, &newer_value);
    assert_eq!(fixture.expect_proposal().1, 4);

    let mut fixture = new_fixture(1);
    fixture.deliver_chosen(None, 3, &newer_value);
    fixture.call(&put("z"));
    let (token, version, _) = fixture.expect_proposal();
    assert_eq!(version, 4);
    // The same identity, but a different value.
    fixture.deliver_chosen(Some(token), 4, &first_value);
    assert_eq!(fixture.expect_proposal().1, 5);
}

/// The calls ahead of it in the queue had to wait for a quorum.
#[test]
fn a_put_that_was_never_proposed_may_be_repeated() {
    let mut fixture = new_fixture(1);
    fixture.call(&compare_and_set(9, "mismatch"));
    let read_token = fixture.expect_read();
    let id = fixture.call(&put("x"));
    fixture.now = fixture.now + Duration::from_secs(60);
    fixture.complete_read(read_token, 1, &rival_proposal(2, 1, None));
    fixture.out.answers.remove(0);
    assert_eq!(fixture.take_response(), (id, Answer::Refused(Refusal::Busy)));
}

/// The put's node was partitioned, and its client wrote a newer value through another node.
#[test]
fn a_delayed_put_overwrites_no_newer_value() {
    let mut fixture = new_fixture(1);
    fixture.deliver_chosen(None, 1, &rival_proposal(2, 1, None));
    fixture.call(&put("old"));
    let (token, ..) = fixture.expect_proposal();
    let next_call = fixture.call(&compare_and_set(9, "mismatch"));
    fixture.now = fixture.now + Duration::from_secs(60);
    fixture.deliver_superseded(token, 2, true);
    let read_token = fixture.expect_read();
    let newer_value = rival_proposal(2, 3, Some(&rival_proposal(2, 2, None)));
    fixture.complete_read(read_token, 3, &newer_value);
    assert_eq!(fixture.take_response().1, Answer::Unknown);
    let read_token = fixture.expect_read();
    fixture.complete_read(read_token, 3, &newer_value);
    assert_eq!(fixture.take_response().0, next_call);
}

/// A peer that lags may report version 1 as chosen long after it was overwritten.
#[test]
fn a_put_on_an_unknown_key_is_not_completed_by_an_old_equal_write() {
    let mut fixture = new_fixture(1);
    fixture.call(&put("x"));
    let (token, ..) = fixture.expect_proposal();
    let identity = Identity { client: ClientId(1), sequence: Sequence(1) };
    let old_value =
        Envelope::for_write_after(Version::ZERO, None, NodeId(2), identity, "x".into(), 8)
            .to_bytes(&mut Arena::new());
    fixture.deliver_chosen(Some(token), 1, &old_value);
    let read_token = fixture.expect_read();
    fixture.complete_read(read_token, 2, &rival_proposal(3, 2, Some(&old_value)));
    assert_eq!(fixture.expect_proposal().1, 3);
}
