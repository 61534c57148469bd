//! Calls that a client repeats, or that arrive late.

use super::*;

/// Its first answer was late or lost.
#[test]
fn a_repeated_compare_and_set_finds_its_own_write() {
    let mut s = story(1);
    s.chosen(None, 1, &of(2, 1, None));
    s.call(&compare_and_set(1, "x"));
    let (_, _, mine) = s.proposal();
    // Chosen, and the node died before it answered.
    let mut s = story(1);
    s.call(&compare_and_set(1, "x"));
    let read = s.read();
    s.found(read, 2, &mine);
    assert_eq!(s.outcome(), written(2));
    // Another value under the same name is another call.
    let mut s = story(1);
    s.call(&compare_and_set(1, "y"));
    let read = s.read();
    s.found(read, 2, &mine);
    assert_eq!(s.outcome(), mismatch(2));
}

/// Its client has asked another node meanwhile, as `cargo xtask kv` does.
#[test]
fn a_repeated_put_finds_its_own_write() {
    let before = of(2, 1, None);
    let mut s = story(1);
    s.chosen(None, 1, &before);
    s.call(&put("x"));
    let (_, _, mine) = s.proposal();
    for is_known in [false, true] {
        let mut s = story(1);
        if is_known {
            s.chosen(None, 2, &mine);
        }
        s.call(&put("x"));
        let read = s.read();
        s.found(read, 2, &mine);
        assert_eq!(s.outcome(), written(2));
        s.call(&put("y"));
        assert_eq!(s.proposal().1, 3, "the next call is another");
    }
}

/// Clients without sessions may give all their calls the same name.
#[test]
fn a_put_with_the_name_of_an_earlier_one_is_written() {
    let mut s = story(1);
    s.chosen(None, 1, &of(2, 1, None));
    s.call(&put("x"));
    let (token, _, first) = s.proposal();
    s.chosen(Some(token), 2, &first);
    assert_eq!(s.outcome(), written(2));
    let later = of(3, 3, Some(&first));

    // This node has not heard of the later value.
    s.calls = 0;
    s.call(&put("x"));
    let read = s.read();
    s.found(read, 3, &later);
    assert_eq!(s.proposal().1, 4);

    let mut s = story(1);
    s.chosen(None, 3, &later);
    s.call(&put("z"));
    let (token, version, _) = s.proposal();
    assert_eq!(version, 4);
    // The same name, and another value.
    s.chosen(Some(token), 4, &first);
    assert_eq!(s.proposal().1, 5);
}

/// All that came before it had to wait for a quorum.
#[test]
fn a_put_that_was_never_proposed_may_be_repeated() {
    let mut s = story(1);
    s.call(&Operation::Get { key: KEY });
    let read = s.read();
    let id = s.call(&put("x"));
    s.now = s.now + Duration::from_secs(60);
    s.found(read, 1, &of(2, 1, None));
    s.out.answers.remove(0);
    assert_eq!(s.answer(), (id, Answer::Refused(Refusal::Busy)));
}

/// Its node was cut off, and its client has written something newer through another one.
#[test]
fn a_put_that_was_held_up_overwrites_nothing_newer() {
    let mut s = story(1);
    s.chosen(None, 1, &of(2, 1, None));
    s.call(&put("old"));
    let (token, ..) = s.proposal();
    let next = s.call(&Operation::Get { key: KEY });
    s.now = s.now + Duration::from_secs(60);
    s.superseded(token, 2, true);
    let read = s.read();
    let newer = of(2, 3, Some(&of(2, 2, None)));
    s.found(read, 3, &newer);
    assert_eq!(s.answer().1, Answer::Unknown);
    let read = s.read();
    s.found(read, 3, &newer);
    assert_eq!(s.answer().0, next);
}
