//! Races staggered attempts, such as connecting to a node's addresses. The first success wins
//! [RFC 8305].

use futures_util::{StreamExt, stream::FuturesUnordered};
use std::time::Duration;
use tokio::time::sleep;

/// How long an attempt runs before the next one starts in parallel.
const HEAD_START: Duration = Duration::from_millis(200);

/// Tries `candidates` in order, starting the next when an attempt fails or its head start elapses.
///
/// # Errors
/// The errors of all attempts, if none succeeds.
pub(crate) async fn first_success<W, T, E, F: Future<Output = Result<T, E>>>(
    candidates: Vec<W>,
    attempt: impl Fn(W) -> F,
) -> Result<T, Vec<E>> {
    let mut untried_candidates = candidates.into_iter();
    let (mut in_flight, mut errors) = (FuturesUnordered::new(), Vec::new());
    loop {
        in_flight.extend(untried_candidates.next().map(&attempt));
        tokio::select! {
            biased;
            Some(attempt_result) = in_flight.next() => match attempt_result {
                Ok(value) => return Ok(value),
                Err(error) => errors.push(error),
            },
            () = sleep(HEAD_START), if untried_candidates.len() > 0 => {}
            else => return Err(errors),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{cell::RefCell, future::pending};

    #[tokio::test]
    async fn first_response_wins_and_a_silent_address_delays_no_other() {
        let attempted_candidates = RefCell::new(Vec::new());
        let winner = first_success(vec![1, 2, 3, 4], async |candidate| {
            attempted_candidates.borrow_mut().push(candidate);
            match candidate {
                1 => pending().await,
                2 => Err("refused"),
                candidate => Ok(candidate),
            }
        });
        assert_eq!(winner.await, Ok(3));
        assert_eq!(*attempted_candidates.borrow(), [1, 2, 3]);
    }

    #[tokio::test]
    async fn every_error_is_reported_if_all_attempts_fail() {
        let race = first_success(vec![1, 2], async |candidate| Err::<(), _>(candidate));
        assert_eq!(race.await, Err(vec![1, 2]));
        let race = first_success(Vec::<()>::new(), async |_| Err::<(), _>(()));
        assert_eq!(race.await, Err(vec![]));
    }
}
