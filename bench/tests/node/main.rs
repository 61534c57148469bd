//! The sans-I/O node with all five protocols, in virtual time.
#![allow(clippy::unwrap_used)]

macro_rules! for_both_logs {
    ($($(#[$attribute:meta])* $test:ident),*) => {$(
        mod $test {
            #[test]
            $(#[$attribute])*
            fn raft() {
                super::$test::<raft::Raft>();
            }
            #[test]
            $(#[$attribute])*
            fn multipaxos() {
                super::$test::<multipaxos::MultiPaxos>();
            }
        }
    )*};
}

mod applications;
mod boot;
mod cluster;
mod crashes;
mod formats;
mod founding;
mod large_states;
mod logs;
mod lone_node;
mod lost_quorum;
mod misuse;
mod parts;
mod saved_states;
mod slow_links;
mod state_on_disk;
mod stores;
mod transfers;
