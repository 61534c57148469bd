//! Support for the tests of every database: servers of their own, a participant without a protocol,
//! and payments while processes and servers are killed.

// Each test program uses only the helpers that its databases need.
#![allow(dead_code, unused_imports)]

#[cfg(any(feature = "mysql", feature = "postgres"))]
pub(crate) mod bank;
#[cfg(any(feature = "mysql", feature = "postgres"))]
pub(crate) mod certificates;
#[cfg(any(feature = "mysql", feature = "postgres"))]
pub(crate) mod participant;
#[cfg(any(feature = "mysql", feature = "postgres"))]
pub(crate) mod proxy;
#[cfg(any(feature = "mysql", feature = "postgres"))]
pub(crate) mod server;

use std::time::Duration;

/// Longer than any wait for a server, a node or a payment: a test that reaches it has failed.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(120);

/// Polls every few milliseconds until there is a result. Neither databases nor a participant's
/// status send notifications.
#[cfg(any(feature = "mysql", feature = "postgres"))]
pub(crate) async fn wait_until<T>(
    description: &str,
    mut poll: impl AsyncFnMut() -> Option<T>,
) -> T {
    net_quic::testing::retry(TIMEOUT, async || poll().await.ok_or(description)).await
}

/// Checks that each row of a section of `CASES.md` names a test, and that this test exists.
pub(crate) fn assert_each_row_names_a_test(section: &str, tests: &[&str]) {
    let page = include_str!("CASES.md");
    let (_, page) = page.split_once(&format!("\n## {section}\n")).unwrap();
    let section = page.split("\n#").next().unwrap();
    let mut row_count = 0;
    for table in section.split("\n\n").map(str::trim) {
        let mut lines = table.lines();
        if !lines.next().is_some_and(|header| header.ends_with("| test |")) {
            continue;
        }
        for row in lines.skip(1) {
            let cell = row.trim_end_matches(" |").rsplit(" | ").next().unwrap();
            let mut test_names = cell.split('`').skip(1).step_by(2).peekable();
            assert!(test_names.peek().is_some(), "no test: {row}");
            let missing_test = test_names.find(|test| !tests.contains(test));
            assert_eq!(missing_test, None, "{row}");
            row_count += 1;
        }
    }
    assert!(row_count > 0, "there is no table");
}
