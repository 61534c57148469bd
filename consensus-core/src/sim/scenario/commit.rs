//! Scenario steps and expectations for atomic commit.

use super::{play::Words, step::parse_node};
use crate::{
    Algorithm, NodeId, Token,
    contract::atomic_commit::{
        COORDINATOR_MOVED, Event, Kept, Outcome, Request, Transaction, Vote,
    },
    sim::trace,
    sorted::{SortedMap, SortedSet},
};
use alloc::{
    format,
    string::{String, ToString},
    vec::Vec,
};
use bytes::Bytes;

/// | step | what it does |
/// |---|---|
/// | `begin a T b c:no` | a's application begins T at b and c; a resource votes yes immediately, unless marked `no`, `readonly` or `later` |
/// | `vote b T yes` | the resource of b votes, `yes`, `no` or `readonly` |
/// | `abort a T` | a's application asks to abort T |
/// | `inquire a T` | a's application asks for the outcome of T |
/// | `decide b T commit` | an operator at b makes a heuristic decision |
/// | `seen b T` | an operator at b acknowledges the damage |
/// | `list b` | an operator at b lists the transactions in doubt |
/// | `checkpoint b` | the resource of b saves its state in a checkpoint |
/// | `expect outcome T commit [at b]` | at least one resource (or b's) received this outcome of T, and none received the other |
/// | `expect no outcome T [at b]` | no resource (or not b's) received an outcome of T |
/// | `expect answer a committed` | the last response at a: `committed`, `aborted`, `forgotten` or `rejected` |
/// | `expect locked b T`, `expect free b T` | whether the resource of b holds locks for T |
/// | `expect blocked b T` | b has reported that T is blocked |
/// | `expect damage b T` | b has reported damage |
///
/// A resource applies an outcome immediately. It is rebuilt from the log, so it forgets everything
/// in a crash. After a restart, a commit counts only once it is delivered again or the resource's
/// checkpoint is restored. An abort counts until the node is in doubt again or its disk is wiped.
#[derive(Clone, Debug, Default)]
pub struct CommitWords {
    last_token: u64,
    /// The node at which each pending request waits.
    pending_requests: SortedMap<Token, NodeId>,
    name_by_token: SortedMap<Token, String>,
    transaction_by_name: SortedMap<String, Transaction>,
    outcomes: SortedMap<(Transaction, NodeId), Outcome>,
    /// Commits from before a node's last start. A checkpoint may contain them.
    earlier_commits: SortedSet<(Transaction, NodeId)>,
    last_response: SortedMap<NodeId, &'static str>,
    /// Transactions that are prepared or in doubt at a resource.
    locked_transactions: SortedSet<(Transaction, NodeId)>,
    blocked_transactions: SortedSet<(Transaction, NodeId)>,
    damaged_transactions: SortedSet<(Transaction, NodeId)>,
    pending_replies: Vec<(NodeId, Request)>,
}

fn parse_outcome(word: &str) -> Result<Outcome, String> {
    match word {
        "commit" => Ok(Outcome::Commit),
        "abort" => Ok(Outcome::Abort),
        _ => Err(format!("`{word}` is not an outcome; write commit or abort")),
    }
}

fn parse_vote(word: &[u8]) -> Option<Vote> {
    match word {
        b"yes" => Some(Vote::Yes { redo: Bytes::from_static(b"redo") }),
        b"no" => Some(Vote::No { reason: Bytes::from_static(b"cannot") }),
        b"readonly" => Some(Vote::ReadOnly),
        _ => None,
    }
}

fn ensure(condition: bool, error: &str) -> Result<(), String> {
    if condition { Ok(()) } else { Err(error.to_string()) }
}

impl CommitWords {
    fn new_token(&mut self, node: NodeId) -> Token {
        self.last_token += 1;
        self.pending_requests.insert(Token(self.last_token), node);
        Token(self.last_token)
    }

    fn find_transaction(&self, transaction_name: &str) -> Result<Transaction, String> {
        let transaction = self.transaction_by_name.get(transaction_name).copied();
        transaction.ok_or_else(|| format!("`{transaction_name}` has not begun"))
    }

    fn parse_begin(
        &mut self,
        node: &str,
        transaction_name: &str,
        participants: &[&str],
    ) -> Result<(NodeId, Request), String> {
        let node = parse_node(node)?;
        let mut work = Vec::new();
        for participant in participants {
            let (participant_name, vote_word) =
                participant.split_once(':').unwrap_or((participant, "yes"));
            if vote_word != "later" && parse_vote(vote_word.as_bytes()).is_none() {
                return Err(format!(
                    "`{vote_word}` is not a vote; write yes, no, readonly or later"
                ));
            }
            work.push((
                parse_node(participant_name)?,
                Bytes::copy_from_slice(vote_word.as_bytes()),
            ));
        }
        let token = self.new_token(node);
        self.name_by_token.insert(token, transaction_name.to_string());
        Ok((node, Request::Begin { token, work }))
    }

    fn parse_vote_step(
        &mut self,
        node: &str,
        transaction_name: &str,
        vote_word: &str,
    ) -> Result<(NodeId, Request), String> {
        let (transaction, node) = self.parse_transaction_and_node(node, transaction_name)?;
        let vote = parse_vote(vote_word.as_bytes())
            .ok_or_else(|| format!("`{vote_word}` is not a vote"))?;
        if !matches!(vote, Vote::Yes { .. }) {
            self.locked_transactions.remove(&(transaction, node));
        }
        Ok((node, Request::Vote { transaction, vote }))
    }

    fn parse_request(&mut self, words: &[&str]) -> Option<Result<(NodeId, Request), String>> {
        let transaction_by_name = self.transaction_by_name.clone();
        let transaction_named = |name: &str| {
            let transaction = transaction_by_name.get(name).copied();
            transaction.ok_or_else(|| format!("`{name}` has not begun"))
        };
        let request_at =
            |node: &str, request: Result<Request, String>| Ok((parse_node(node)?, request?));
        Some(match words {
            ["begin", node, name, participants @ ..] => self.parse_begin(node, name, participants),
            ["vote", node, name, vote_word] => self.parse_vote_step(node, name, vote_word),
            ["abort", node, name] => request_at(
                node,
                transaction_named(name).map(|transaction| Request::Abort { transaction }),
            ),
            ["inquire", node, name] => transaction_named(name).and_then(|transaction| {
                let node = parse_node(node)?;
                let token = self.new_token(node);
                Ok((node, Request::Inquire { token, transaction }))
            }),
            ["decide", node, name, outcome_word] => {
                let request = transaction_named(name).and_then(|transaction| {
                    let outcome = parse_outcome(outcome_word)?;
                    Ok(Request::DecideByHand { transaction, outcome })
                });
                request_at(node, request)
            }
            ["seen", node, name] => request_at(
                node,
                transaction_named(name)
                    .map(|transaction| Request::AcknowledgeDamage { transaction }),
            ),
            ["list", node] => parse_node(node).map(|node| {
                let token = self.new_token(node);
                (node, Request::ListInDoubt { token })
            }),
            ["checkpoint", node] => {
                let state = Bytes::from_static(b"state");
                request_at(node, Ok(Request::Checkpoint { state }))
            }
            _ => return None,
        })
    }

    fn on_outcome(&mut self, node: NodeId, transaction: Transaction, outcome: Outcome) {
        self.locked_transactions.remove(&(transaction, node));
        self.blocked_transactions.remove(&(transaction, node));
        self.outcomes.insert((transaction, node), outcome);
        let kept = Kept::Log;
        self.pending_replies.push((node, Request::Done { transaction, kept }));
    }

    fn on_response(&mut self, node: NodeId, token: Token, response_kind: &'static str) {
        self.pending_requests.remove(&token);
        self.last_response.insert(node, response_kind);
    }

    fn expect_outcome(
        &self,
        transaction_name: &str,
        outcome_word: &str,
        at_node: Option<NodeId>,
    ) -> Result<(), String> {
        let (transaction, outcome) =
            (self.find_transaction(transaction_name)?, parse_outcome(outcome_word)?);
        let outcomes = self.outcomes.iter().filter(|((known_transaction, node), _)| {
            *known_transaction == transaction && at_node.is_none_or(|at_node| at_node == *node)
        });
        let mut has_outcome = false;
        for ((_, node), actual_outcome) in outcomes {
            if *actual_outcome != outcome {
                return Err(format!("{} was told {actual_outcome:?}", trace::name(*node)));
            }
            has_outcome = true;
        }
        ensure(has_outcome, "no node was told anything that still counts")
    }

    fn expect_no_outcome(
        &self,
        transaction_name: &str,
        at_node: Option<NodeId>,
    ) -> Result<(), String> {
        let transaction = self.find_transaction(transaction_name)?;
        let mut outcomes = self.outcomes.iter().filter(|((known_transaction, node), _)| {
            *known_transaction == transaction && at_node.is_none_or(|at_node| at_node == *node)
        });
        match outcomes.next() {
            None => Ok(()),
            Some(((_, node), actual_outcome)) => {
                Err(format!("{} was told {actual_outcome:?}", trace::name(*node)))
            }
        }
    }

    fn parse_transaction_and_node(
        &self,
        node: &str,
        transaction_name: &str,
    ) -> Result<(Transaction, NodeId), String> {
        Ok((self.find_transaction(transaction_name)?, parse_node(node)?))
    }
}

impl<A> Words<A> for CommitWords
where
    A: Algorithm<Request = Request, Event = Event>,
{
    const STEPS: &'static str = "begin, vote, abort, inquire, decide, seen, list, checkpoint";
    const EXPECTATIONS: &'static str = "outcome, no outcome, answer, locked, free, damage";
    const EXAMPLES: &'static [&'static str] = &[
        "begin a T b c",
        "vote b T yes",
        "abort a T",
        "inquire a T",
        "decide b T commit",
        "seen b T",
        "list b",
        "checkpoint b",
        "expect outcome T commit",
        "expect no outcome T",
        "expect answer a committed",
        "expect locked b T",
        "expect free b T",
        "expect blocked b T",
        "expect damage b T",
    ];

    fn request(&mut self, words: &[&str]) -> Option<Result<(NodeId, A::Request), String>> {
        self.parse_request(words)
    }

    fn told(&mut self, node: NodeId, event: &Event) {
        match event {
            Event::Started { token, transaction } => {
                if let Some(name) = self.name_by_token.get(token) {
                    self.transaction_by_name.insert(name.clone(), *transaction);
                }
            }
            Event::Prepare { transaction, work } => {
                let vote = parse_vote(work);
                if vote.as_ref().is_none_or(|vote| matches!(vote, Vote::Yes { .. })) {
                    self.locked_transactions.insert((*transaction, node));
                }
                let transaction = *transaction;
                let reply = vote.map(|vote| (node, Request::Vote { transaction, vote }));
                self.pending_replies.extend(reply);
            }
            Event::Recovered { transaction, .. } => {
                self.locked_transactions.insert((*transaction, node));
                self.outcomes.remove(&(*transaction, node));
            }
            Event::Commit { transaction, .. } => {
                self.on_outcome(node, *transaction, Outcome::Commit)
            }
            Event::Abort { transaction } => self.on_outcome(node, *transaction, Outcome::Abort),
            Event::Ended { token, outcome, .. } => {
                let response_kind = match outcome {
                    Outcome::Commit => "committed",
                    Outcome::Abort => "aborted",
                };
                self.on_response(node, *token, response_kind);
            }
            Event::Forgotten { token, .. } => self.on_response(node, *token, "forgotten"),
            // Not a response to one request: none of the node's pending requests will get one.
            Event::Rejected { token: COORDINATOR_MOVED, .. } => {
                self.pending_requests.retain(|_, at_node| *at_node != node)
            }
            Event::Rejected { token, .. } => self.on_response(node, *token, "rejected"),
            Event::InDoubt { token, .. } => self.on_response(node, *token, "listed"),
            Event::Blocked { transaction, .. } => {
                self.blocked_transactions.insert((*transaction, node));
            }
            Event::Damage { transaction, .. } => {
                self.damaged_transactions.insert((*transaction, node));
            }
            Event::Restore { .. } => {
                for transaction_and_node in
                    self.earlier_commits.iter().filter(|(_, at_node)| *at_node == node)
                {
                    self.outcomes.insert(*transaction_and_node, Outcome::Commit);
                }
            }
        }
    }

    fn replies(&mut self) -> Vec<(NodeId, A::Request)> {
        core::mem::take(&mut self.pending_replies)
    }

    fn crashed(&mut self, node: NodeId) {
        self.pending_requests.retain(|_, at_node| *at_node != node);
        self.locked_transactions.retain(|(_, at_node)| *at_node != node);
        self.blocked_transactions.retain(|(_, at_node)| *at_node != node);
    }

    fn restarted(&mut self, node: NodeId) {
        let earlier_commits = &mut self.earlier_commits;
        earlier_commits.retain(|(_, at_node)| *at_node != node);
        self.outcomes.retain(|transaction_and_node, outcome| {
            let is_rebuilt = transaction_and_node.1 == node && *outcome == Outcome::Commit;
            if is_rebuilt {
                earlier_commits.insert(*transaction_and_node);
            }
            !is_rebuilt
        });
    }

    fn wiped(&mut self, node: NodeId) {
        self.outcomes.retain(|(_, at_node), _| *at_node != node);
        self.earlier_commits.retain(|(_, at_node)| *at_node != node);
    }

    fn expect(&self, words: &[&str]) -> Option<Result<(), String>> {
        let expect_in = |transactions: &SortedSet<_>,
                         node: &str,
                         name: &str,
                         is_expected: bool,
                         error: &str| {
            let key = self.parse_transaction_and_node(node, name)?;
            ensure(transactions.contains(&key) == is_expected, error)
        };
        Some(match words {
            ["outcome", name, outcome_word] => self.expect_outcome(name, outcome_word, None),
            ["outcome", name, outcome_word, "at", node] => parse_node(node)
                .and_then(|node| self.expect_outcome(name, outcome_word, Some(node))),
            ["no", "outcome", name] => self.expect_no_outcome(name, None),
            ["no", "outcome", name, "at", node] => {
                parse_node(node).and_then(|node| self.expect_no_outcome(name, Some(node)))
            }
            ["answer", node, expected_response] => {
                parse_node(node).and_then(|node| match self.last_response.get(&node) {
                    Some(last_response) if last_response == expected_response => Ok(()),
                    Some(last_response) => Err(format!("the last response was: {last_response}")),
                    None => Err("it was told nothing".to_string()),
                })
            }
            ["locked", node, name] => {
                expect_in(&self.locked_transactions, node, name, true, "it holds none")
            }
            ["free", node, name] => {
                expect_in(&self.locked_transactions, node, name, false, "it holds locks")
            }
            ["blocked", node, name] => {
                expect_in(&self.blocked_transactions, node, name, true, "it has not said so")
            }
            ["damage", node, name] => {
                expect_in(&self.damaged_transactions, node, name, true, "none was reported")
            }
            _ => return None,
        })
    }

    /// Counts clients without a response, and resources that still hold locks.
    fn waiting(&self) -> usize {
        self.pending_requests.len() + self.locked_transactions.len()
    }
}
