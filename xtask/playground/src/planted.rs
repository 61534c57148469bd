//! Descriptions of planted bugs and of the properties that they break.

/// A bug's description, and the source that forbids it. `None` if it has no description yet.
pub(crate) fn bug(algorithm: &str, bug_name: &str) -> Option<(&'static str, &'static str)> {
    Some(match (algorithm, bug_name) {
        ("raft", "VoteBeforeDisk") => ("Votes before the vote is durable", "Ongaro 2014, §3.8"),
        ("raft", "TermAndVoteApart") => {
            ("Writes the vote and its term as two records", "Ongaro 2014, §3.8")
        }
        ("raft", "OwnAckBeforeSync") => (
            "The leader counts itself before the entry is durable on its own disk",
            "Ongaro 2014, §10.2.1",
        ),
        ("raft", "CountsOldTerms") => {
            ("Commits entries of older terms by counting replicas", "Ongaro 2014, figure 3.7")
        }
        ("raft", "ShorterAppendTruncates") => {
            ("A delayed, shorter append truncates the log", "Ongaro 2014, §3.5")
        }
        ("raft", "CommitsUnverified") => (
            "A follower commits entries that it has not matched with the leader",
            "Ongaro 2014, §3.5",
        ),
        ("raft", "ReadBeforeOwnCommit") => {
            ("Serves reads before committing an entry in its term", "Ongaro 2014, §6.4")
        }
        ("raft", "AnswersUnconfirmed") => {
            ("Serves reads without confirming its leadership", "Ongaro 2014, §6.4")
        }
        ("multipaxos", "PromiseBeforeDisk") => {
            ("Promises before the promise is durable", "Lamport 2001, §2.2")
        }
        ("multipaxos", "OnePromiseForAll") => {
            ("Takes the values of one promise for all slots", "Lamport 2001, §3")
        }
        ("multipaxos", "HoleFilledWithCommand") => {
            ("Fills a hole with a new command instead of a no-op", "Lamport 2001, §3")
        }
        ("multipaxos", "TrimmedSaysNothing") => {
            ("A trimmed acceptor reports that it has accepted nothing", "Lamport 2001, §2.2")
        }
        ("multipaxos", "ChosenUnverified") => {
            ("Applies a value that it accepted under an older ballot", "Lamport 2001, §2.3")
        }
        ("paxos", "PromiseBeforeDisk") => {
            ("Promises before the promise is durable", "Lamport 2001, §2.2")
        }
        ("paxos", "AcceptedBeforeDisk") => {
            ("Replies Accepted before the value is durable", "Lamport 2001, §2.2")
        }
        ("paxos", "WrongEarly") => {
            ("The proposer counts itself before its own write is durable", "Lamport 2001, §2.2")
        }
        ("paxos", "LearnerMixesBallots") => {
            ("Counts acceptances of different ballots together", "Lamport 2001, §2.3")
        }
        ("paxos", "WrongPromiseValue") => {
            ("Takes the first value reported, not the highest ballot's", "Lamport 2001, §2.2")
        }
        ("paxos", "AcceptDoesNotRaisePromise") => {
            ("Accepting a ballot does not raise the promise", "Lamport 2001, §2.2")
        }
        ("paxos", "ReadUnchosen") => {
            ("Reads the newest acceptance, chosen or not", "Lamport 2001, §2.3")
        }
        ("twophase", "VoteBeforeDisk") => {
            ("Votes yes before the prepare record is durable", "Mohan 1986, §2")
        }
        ("twophase", "CommitBeforeDisk") => {
            ("Sends the commit before it is durable", "Mohan 1986, §2")
        }
        ("twophase", "WrongEarly") => {
            ("Reports a commit to the client before it is durable", "Mohan 1986, §2")
        }
        ("twophase", "ForgetsEarly") => {
            ("Forgets a commit at the first acknowledgement", "Mohan 1986, §3")
        }
        ("twophase", "InDoubtTimesOut") => {
            ("An in-doubt participant aborts on a timeout", "Gray 1978")
        }
        ("twophase", "SilenceIsConsent") => ("A missing vote counts as yes", "Gray 1978"),
        ("threephase", "VoteBeforeDisk") => ("Votes yes before the vote is durable", "Skeen 1981"),
        ("threephase", "UnloggedPreCommit") => {
            ("Acknowledges a pre-commit before it is durable", "Skeen 1981")
        }
        ("threephase", "SilenceIsConsent") => ("A missing vote counts as yes", "Skeen 1981"),
        ("threephase", "ReportsBeforeElected") => {
            ("Reports its state without persisting the election", "Keidar and Dolev 1998")
        }
        _ => return None,
    })
}

/// Definition of a property, and its source.
pub(crate) fn property(algorithm: &str, property_name: &str) -> (&'static str, &'static str) {
    match (algorithm, property_name) {
        (_, "panic") => ("An assertion of the algorithm holds", ""),
        (_, "linearizability" | "linearizable") => {
            ("Clients see one copy of the data", "Herlihy and Wing 1990, §2")
        }
        ("raft", "election safety") => {
            ("A term has at most one leader", "Ongaro 2014, §3.4, figure 3.2")
        }
        ("raft", "leader append-only") => {
            ("A leader never changes its own log", "Ongaro 2014, figure 3.2")
        }
        ("raft", "log matching") => {
            ("Logs that share an entry are identical up to it", "Ongaro 2014, §3.5, figure 3.2")
        }
        ("raft", "leader completeness") => {
            ("Later leaders hold every committed entry", "Ongaro 2014, §3.6.3, figure 3.2")
        }
        ("raft", "state machine safety") => {
            ("No two nodes apply different entries at one index", "Ongaro 2014, §3.6.3, figure 3.2")
        }
        ("raft", "one vote a term") => ("A node votes at most once per term", "Ongaro 2014, §3.4"),
        ("raft", "committed on a quorum's disks") => {
            ("A committed entry is on the disks of a majority", "Ongaro 2014, §3.8")
        }
        ("paxos" | "multipaxos", "agreement") => {
            ("Only one value is ever chosen", "Lamport 2001, §2.1")
        }
        ("paxos", "validity") => ("Only a proposed value is chosen", "Lamport 2001, §2.1"),
        ("paxos" | "multipaxos", _) => {
            ("One of the invariants that imply agreement", "Lamport 2001, §2.2")
        }
        (_, "ac1_agreement") => (
            "All nodes that decide reach the same decision",
            "Bernstein, Hadzilacos, Goodman 1987, §7.3 (AC1)",
        ),
        (_, "ac2_stability") => {
            ("No node reverses its decision", "Bernstein, Hadzilacos, Goodman 1987, §7.3 (AC2)")
        }
        (_, "ac3_validity") => (
            "A commit requires a yes vote from every participant",
            "Bernstein, Hadzilacos, Goodman 1987, §7.3 (AC3)",
        ),
        ("twophase", _) => ("State is durable before a message reveals it", "Mohan 1986, §2"),
        ("threephase", _) => ("State is durable before a message reveals it", "Skeen 1981"),
        _ => ("", ""),
    }
}
