//! Strict serializability check of transactions on several keys.
//!
//! A serial order must explain every transaction's reads, and must respect real time: a transaction
//! that finished before another started comes first. Finding such an order takes exponential time
//! in general. It is easy when clients append unique elements to lists, because one read then
//! reveals the order of all writes to its key. The constraints form a graph:
//!
//! | edge | reason |
//! |---|---|
//! | writer → next writer | their elements appear in this order |
//! | writer → reader | the reader saw the element |
//! | reader → writer | the reader did not see the element |
//! | any → any | the first returned strictly before the second was invoked |
//!
//! The history is strictly serializable exactly if the graph has no cycle. Time and memory grow with the
//! number of operations and of elements read.

use crate::Time;
use alloc::{
    collections::{BTreeMap, BTreeSet},
    format,
    string::{String, ToString as _},
    vec,
    vec::Vec,
};

/// One transaction as its client saw it. Transactions that were certainly not executed have no
/// entry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Entry {
    /// The element that it appends. Unique in the history.
    pub element: u64,
    /// When the client made the call, on one clock for the whole history.
    pub invoked: Time,
    /// When the client learned that it committed. `None` if the outcome is unknown: it may have
    /// taken effect at any time after the call, or never.
    pub returned: Option<Time>,
    /// The keys whose lists it appends to.
    pub appended: Vec<u64>,
    /// The lists that it read, each before its own append. For an unknown outcome, the lists that
    /// it must have read if it took effect.
    pub read: Vec<(u64, Vec<u64>)>,
}

/// No serial order explains what the clients saw.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{detail}")]
pub struct Unserializable {
    /// Which transactions contradict each other.
    pub detail: String,
}

fn violation(detail: String) -> Unserializable {
    Unserializable { detail }
}

/// The dependency graph. Its points are the transactions, by history index, followed by auxiliary
/// points. `successors[a]` lists the points that `a` must precede.
struct Graph<'a> {
    entries: &'a [Entry],
    successors: Vec<Vec<(usize, Edge)>>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Edge {
    /// On this key.
    Key(u64),
    Time,
}

impl Graph<'_> {
    /// Adds an auxiliary point.
    fn add_point(&mut self) -> usize {
        self.successors.push(Vec::new());
        self.successors.len() - 1
    }

    /// Ignores an edge from a transaction to itself: a transaction may read a list and then append
    /// the next element.
    fn add_edge(&mut self, from: usize, to: usize, kind: Edge) {
        if from != to {
            self.successors[from].push((to, kind));
        }
    }

    fn add_real_time_edges(&mut self) {
        let responses = self.entries.iter().enumerate();
        let responses =
            responses.filter_map(|(entry_index, entry)| Some((entry.returned?, entry_index)));
        let mut responses: Vec<(Time, usize)> = responses.collect();
        responses.sort_unstable();
        // Chain one point per response, in time order. Every transaction that had returned by then
        // precedes it.
        let mut points: Vec<(Time, usize)> = Vec::with_capacity(responses.len());
        for (returned_at, entry_index) in responses {
            let point = self.add_point();
            if let Some((_, previous_point)) = points.last() {
                self.add_edge(*previous_point, point, Edge::Time);
            }
            self.add_edge(entry_index, point, Edge::Time);
            points.push((returned_at, point));
        }
        for entry_index in 0..self.entries.len() {
            let invoked = self.entries[entry_index].invoked;
            let returned_count = points.partition_point(|(returned_at, _)| *returned_at < invoked);
            if let Some((_, point)) =
                returned_count.checked_sub(1).map(|last_index| points[last_index])
            {
                self.add_edge(point, entry_index, Edge::Time);
            }
        }
    }

    /// A cycle, if there is one: its points, each with the edge to the next.
    fn find_cycle(&self) -> Option<Vec<(usize, Edge)>> {
        #[derive(Clone, Copy, PartialEq)]
        enum VisitState {
            Unvisited,
            OnPath,
            Done,
        }
        let mut visit_states = vec![VisitState::Unvisited; self.successors.len()];
        for start in 0..self.successors.len() {
            if visit_states[start] != VisitState::Unvisited {
                continue;
            }
            visit_states[start] = VisitState::OnPath;
            // Points on the path, each with the number of the edge that is followed next.
            let mut path = vec![(start, 0)];
            while let Some((point, next_edge)) = path.last_mut() {
                let Some((neighbor, _)) = self.successors[*point].get(*next_edge).copied() else {
                    visit_states[*point] = VisitState::Done;
                    path.pop();
                    continue;
                };
                *next_edge += 1;
                match visit_states[neighbor] {
                    VisitState::Done => {}
                    VisitState::Unvisited => {
                        visit_states[neighbor] = VisitState::OnPath;
                        path.push((neighbor, 0));
                    }
                    VisitState::OnPath => {
                        let cycle = path.iter().skip_while(|(point, _)| *point != neighbor);
                        let edges = cycle.map(|(point, next_edge)| {
                            (*point, self.successors[*point][next_edge - 1].1)
                        });
                        return Some(edges.collect());
                    }
                }
            }
        }
        None
    }

    fn describe(&self, cycle: &[(usize, Edge)]) -> String {
        let mut text = String::from("no order explains: ");
        for (point, edge) in cycle {
            if let Some(entry) = self.entries.get(*point) {
                let returned = entry.returned;
                let returned_text = returned
                    .map_or_else(|| "unknown".into(), |returned_at| returned_at.to_string());
                let entry_text = format!("{} [{}, {returned_text}]", entry.element, entry.invoked);
                text.push_str(&entry_text);
                text.push_str(&match edge {
                    Edge::Key(key) => format!(" before (key {key}) "),
                    Edge::Time => " before (time) ".into(),
                });
            }
        }
        text.push_str("itself");
        text
    }
}

/// Graph points at the end of the longest prefix of a list that any transaction has read.
struct PrefixPoints {
    /// After the transactions that read the whole prefix and appended nothing.
    after_readers: usize,
    /// After the transaction that read the whole prefix and then appended to the list.
    before_unread_appends: usize,
    /// The transactions that appended its elements, in order, and as a set.
    writers: Vec<usize>,
    seen_writers: BTreeSet<usize>,
    /// The last transaction found that read the whole prefix and then appended to the list.
    reading_appender: Option<usize>,
}

/// Checks a history, whose entries may be in any order. Returns the number of entries.
///
/// # Errors
/// The transactions that no order explains, or the lists that contradict each other.
pub fn check(entries: &[Entry]) -> Result<usize, Unserializable> {
    let mut index_by_element = BTreeMap::new();
    for (entry_index, entry) in entries.iter().enumerate() {
        if index_by_element.insert(entry.element, entry_index).is_some() {
            return Err(violation(format!("element {} is not unique", entry.element)));
        }
    }
    let mut longest_lists: BTreeMap<u64, &[u64]> = BTreeMap::new();
    for (key, list) in entries.iter().flat_map(|entry| &entry.read) {
        let longest_list = longest_lists.entry(*key).or_default();
        let (shorter_list, longer_list) = match list.len() > longest_list.len() {
            true => (*longest_list, &list[..]),
            false => (&list[..], *longest_list),
        };
        if !longer_list.starts_with(shorter_list) {
            return Err(violation(format!(
                "key {key} held {shorter_list:?}, and {longer_list:?} at another time"
            )));
        }
        *longest_list = longer_list;
    }
    let mut graph = Graph { entries, successors: vec![Vec::new(); entries.len()] };
    // For each key, the points after the last element that was read.
    let mut prefix_points_by_key = BTreeMap::new();
    // A transaction with unknown outcome has taken effect if an element of it was read.
    let mut took_effect: Vec<bool> = entries.iter().map(|entry| entry.returned.is_some()).collect();
    for (key, list) in &longest_lists {
        let (mut writers, mut seen_writers) = (Vec::with_capacity(list.len()), BTreeSet::new());
        for element in *list {
            let writer = index_by_element.get(element).copied();
            let writer = writer.filter(|writer| entries[*writer].appended.contains(key));
            let Some(writer) = writer.filter(|writer| seen_writers.insert(*writer)) else {
                return Err(violation(format!(
                    "key {key} holds {element}, which was not appended to it, or twice: {list:?}"
                )));
            };
            took_effect[writer] = true;
            writers.push(writer);
        }
        let after_readers = graph.add_point();
        for pair in writers.windows(2) {
            graph.add_edge(pair[0], pair[1], Edge::Key(*key));
        }
        if let Some(last_writer) = writers.last() {
            graph.add_edge(*last_writer, after_readers, Edge::Key(*key));
        }
        let before_unread_appends = graph.add_point();
        graph.add_edge(after_readers, before_unread_appends, Edge::Key(*key));
        prefix_points_by_key.insert(
            *key,
            PrefixPoints {
                after_readers,
                before_unread_appends,
                writers,
                seen_writers,
                reading_appender: None,
            },
        );
    }
    let indexed_entries = entries.iter().enumerate();
    for (entry_index, entry) in indexed_entries.filter(|(entry_index, _)| took_effect[*entry_index])
    {
        let mut fully_read_keys = BTreeSet::new();
        for (key, list) in &entry.read {
            let Some(prefix_points) = prefix_points_by_key.get(key) else {
                continue;
            };
            // The graph has no edge from a transaction to itself, so it cannot show this cycle.
            if list.contains(&entry.element) {
                return Err(violation(format!(
                    "transaction {} read its own append to key {key} before making it: {list:?}",
                    entry.element
                )));
            }
            if let Some(last_index) = list.len().checked_sub(1) {
                graph.add_edge(prefix_points.writers[last_index], entry_index, Edge::Key(*key));
            }
            match prefix_points.writers.get(list.len()) {
                Some(next_writer) => graph.add_edge(entry_index, *next_writer, Edge::Key(*key)),
                None if entry.appended.contains(key)
                    && !prefix_points.seen_writers.contains(&entry_index) =>
                {
                    fully_read_keys.insert(*key);
                }
                None => graph.add_edge(entry_index, prefix_points.after_readers, Edge::Key(*key)),
            }
        }
        for key in &entry.appended {
            // An append that no client read comes after all elements that were read.
            let Some(prefix_points) = prefix_points_by_key
                .get_mut(key)
                .filter(|prefix_points| !prefix_points.seen_writers.contains(&entry_index))
            else {
                continue;
            };
            if !fully_read_keys.contains(key) {
                graph.add_edge(prefix_points.before_unread_appends, entry_index, Edge::Key(*key));
                continue;
            }
            graph.add_edge(prefix_points.after_readers, entry_index, Edge::Key(*key));
            graph.add_edge(entry_index, prefix_points.before_unread_appends, Edge::Key(*key));
            // Each of two such transactions would have to be the first to append.
            if let Some(other_appender) = prefix_points.reading_appender.replace(entry_index) {
                graph.add_edge(entry_index, other_appender, Edge::Key(*key));
                graph.add_edge(other_appender, entry_index, Edge::Key(*key));
            }
        }
    }
    graph.add_real_time_edges();
    match graph.find_cycle() {
        None => Ok(entries.len()),
        Some(cycle) => Err(violation(graph.describe(&cycle))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A transaction from `invoked` to `returned`; zero: its outcome is unknown.
    fn entry(
        element: u64,
        (invoked, returned): (u64, u64),
        appended: &[u64],
        read: &[(u64, &[u64])],
    ) -> Entry {
        Entry {
            element,
            invoked: Time::from_nanos(invoked),
            returned: (returned > 0).then_some(Time::from_nanos(returned)),
            appended: appended.to_vec(),
            read: read.iter().map(|(key, list)| (*key, list.to_vec())).collect(),
        }
    }

    #[test]
    fn overlapping_transactions_may_take_any_order() {
        let entries = [
            entry(1, (1, 9), &[1, 2], &[]),
            entry(2, (1, 9), &[1, 2], &[]),
            entry(3, (1, 9), &[], &[(1, &[2]), (2, &[2])]),
            entry(4, (10, 11), &[], &[(1, &[2, 1]), (2, &[2, 1])]),
        ];
        assert_eq!(check(&entries), Ok(4));
    }

    #[test]
    fn a_list_may_be_read_and_appended_to_in_one_transaction() {
        let read_then_append = entry(1, (1, 9), &[1], &[(1, &[])]);
        let reader = entry(2, (1, 9), &[], &[(1, &[])]);
        let writer = entry(3, (1, 9), &[1], &[]);
        assert_eq!(check(&[read_then_append.clone(), reader, writer]), Ok(3));
        // Only one of them can have found the list empty.
        let second_read_then_append = entry(4, (1, 9), &[1], &[(1, &[])]);
        assert!(check(&[read_then_append.clone(), second_read_then_append]).is_err());
        // No later transaction can find it empty.
        assert!(check(&[read_then_append, entry(5, (10, 11), &[], &[(1, &[])])]).is_err());
    }

    #[test]
    fn a_transaction_that_reads_its_own_append_is_rejected() {
        for returned in [9, 0] {
            let earlier_writer = entry(1, (1, 2), &[1], &[]);
            let valid_entry = entry(2, (3, returned), &[1], &[(1, &[1])]);
            let reader = entry(3, (10, 11), &[], &[(1, &[1, 2])]);
            assert_eq!(check(&[earlier_writer.clone(), valid_entry, reader]), Ok(3));
            let invalid_entry = entry(2, (3, returned), &[1], &[(1, &[1, 2])]);
            let error =
                check(&[earlier_writer, invalid_entry]).expect_err("the history is invalid");
            assert!(error.detail.contains("2 read its own append"), "{error}");
        }
        assert!(check(&[entry(1, (1, 9), &[1], &[(1, &[1])])]).is_err());
    }

    #[test]
    fn a_partially_visible_transaction_is_found() {
        let entries = [
            entry(1, (1, 9), &[1, 2], &[]),
            entry(2, (1, 9), &[], &[(1, &[1]), (2, &[])]),
            entry(3, (10, 11), &[], &[(1, &[1]), (2, &[1])]),
        ];
        assert!(check(&entries).is_err());
    }

    #[test]
    fn keys_with_opposite_orders_are_found() {
        let entries = [
            entry(1, (1, 9), &[1, 2], &[]),
            entry(2, (1, 9), &[1, 2], &[]),
            entry(3, (10, 11), &[], &[(1, &[1, 2]), (2, &[2, 1])]),
        ];
        assert!(check(&entries).is_err());
    }

    #[test]
    fn an_outdated_read_is_found() {
        let history_invoked_at = |invoked| {
            [
                entry(1, (1, 2), &[1], &[]),
                entry(2, (invoked, 9), &[], &[(1, &[])]),
                entry(3, (10, 11), &[], &[(1, &[1])]),
            ]
        };
        assert_eq!(check(&history_invoked_at(2)), Ok(3));
        assert!(check(&history_invoked_at(3)).is_err());
    }

    #[test]
    fn a_lost_commit_is_found_unless_its_outcome_is_unknown() {
        let history_returned_at =
            |returned| [entry(1, (1, returned), &[1], &[]), entry(2, (5, 9), &[], &[(1, &[])])];
        assert!(check(&history_returned_at(2)).is_err());
        assert_eq!(check(&history_returned_at(0)), Ok(2));
    }

    #[test]
    fn transaction_that_never_executed_has_read_nothing() {
        let history_reading = |list: &[u64]| {
            [
                entry(1, (1, 2), &[1], &[]),
                entry(2, (5, 0), &[2], &[(1, &[])]),
                entry(3, (10, 11), &[], &[(1, &[1]), (2, list)]),
            ]
        };
        assert_eq!(check(&history_reading(&[])), Ok(3));
        assert!(check(&history_reading(&[2])).is_err());
    }

    #[test]
    fn write_skew_is_found() {
        let entries = [
            entry(1, (1, 9), &[1], &[(2, &[])]),
            entry(2, (1, 9), &[2], &[(1, &[])]),
            entry(3, (10, 11), &[], &[(1, &[1]), (2, &[2])]),
        ];
        assert!(check(&entries).is_err());
    }

    #[test]
    fn an_unwritten_or_duplicate_element_is_found() {
        for list in [&[7][..], &[1, 1]] {
            let entries = [entry(1, (1, 2), &[1], &[]), entry(2, (5, 9), &[], &[(1, list)])];
            assert!(check(&entries).is_err());
        }
    }
}
