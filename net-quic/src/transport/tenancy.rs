//! Whether one group has a node to itself, or many groups share it.
//!
//! Every node is a host, and opens, checks and admits in the same way. A single-group node is a
//! host that is dedicated to group 0. It takes the shortcuts that would let one group hold up
//! others:
//!
//! | | dedicated | shared |
//! |---|---|---|
//! | the replica cannot take a message yet | the stream waits | the message is dropped |
//! | group 0 rejects a peer's disk | the connection is closed | the group's messages are dropped |
//! | client requests | go straight to the replica | are routed by group, each with a quota |
//! | the replica stops | the log and the socket close | the other groups continue |

/// Which groups may run on a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Tenancy {
    /// Only group 0.
    Dedicated,
    /// Any groups, which start and stop at run time.
    Shared,
}

impl Tenancy {
    pub(crate) const fn is_shared(self) -> bool {
        matches!(self, Self::Shared)
    }
}
