//! Creates the stores of a new cluster: empty, with imported data, or from the survivors of another.

use crate::{
    Addresses, WalStore, parse_id,
    state::{State, apply, deserialize, serialize},
    store_dir,
};
use raft::{
    ClusterId, Index, LogEvent, LogTail, Node, NodeOptions, Options, Run, Store as _,
    StoreError as Error,
};
use std::{fs, time::Duration};

pub(crate) fn init(dir: &str, addresses: &Addresses) -> Result<(), Error> {
    create_stores(dir, addresses, None)
}

pub(crate) fn import(dir: &str, addresses: &Addresses, file: &str) -> Result<String, Error> {
    let text = fs::read_to_string(file).map_err(|error| format!("cannot read {file}: {error}"))?;
    let mut state = State::new();
    let lines = text.trim_start_matches('\u{feff}').lines();
    for (number, line) in (1..).zip(lines).filter(|(_, line)| !line.is_empty()) {
        if !line.contains('=') {
            return Err(format!("line {number} of {file} is not KEY=VALUE").into());
        }
        apply(&mut state, line);
    }
    create_stores(dir, addresses, Some((Index(1), &state)))?;
    Ok(format!("imported {} keys", state.len()))
}

/// Keeps every command that a survivor has stored. Later writes are lost, even if they were
/// acknowledged.
pub(crate) fn recover(
    dir: &str,
    addresses: &Addresses,
    old_dir: &str,
    survivors: &[&str],
) -> Result<String, Error> {
    let mut states = Vec::new();
    let mut first_cluster = None;
    let mut tails = Vec::new();
    for id in survivors {
        let id = parse_id(id)?;
        let path = store_dir(old_dir, id);
        if !path.exists() {
            return Err(
                format!("{} does not exist: name only the survivors", path.display()).into()
            );
        }
        let mut node = Node::open(id, WalStore::open(path)?, Options::default())?;
        if *first_cluster.get_or_insert(node.cluster()) != node.cluster() {
            return Err(
                format!("node {id} belongs to another cluster than the first survivor").into()
            );
        }
        node.step(Duration::ZERO, |_, _| {})?;
        let mut state = State::new();
        let mut applied = Index(1);
        while let Some(event) = node.next_event() {
            match event {
                LogEvent::Committed { commands, .. } => applied = apply_all(&mut state, &commands)?,
                LogEvent::Restore { index, state: bytes } => {
                    (applied, state) = (index, deserialize(&bytes)?);
                }
                _ => {}
            }
        }
        states.push((applied, state));
        tails.push(node.log_tail().ok_or(format!("node {id} has not delivered its state"))?);
    }
    let (position, tail) = LogTail::combine(&tails).ok_or("name the surviving nodes")?;
    let (mut applied, mut state) = states.swap_remove(position);
    for commands in &tail.commands {
        applied = apply_all(&mut state, commands)?;
    }
    create_stores(dir, addresses, Some((applied, &state)))?;
    Ok(format!("recovered {} keys, up to entry {applied}", state.len()))
}

/// Returns the index of the last command.
fn apply_all(state: &mut State, commands: &Run) -> Result<Index, Error> {
    for command in commands.iter() {
        apply(state, str::from_utf8(command)?);
    }
    Ok(commands.last())
}

fn create_stores(
    dir: &str,
    addresses: &Addresses,
    initial_state: Option<(Index, &State)>,
) -> Result<(), Error> {
    let members = Vec::from_iter(addresses.keys().copied());
    if let Some(path) = members.iter().map(|id| store_dir(dir, *id)).find(|path| path.exists()) {
        return Err(
            format!("{} exists: a new cluster needs a new directory", path.display()).into()
        );
    }
    let mut options = NodeOptions::from(Options::default());
    for id in members.iter().copied() {
        let store = WalStore::create(store_dir(dir, id))?;
        // A new, random ID keeps out the nodes of every other cluster.
        options.cluster.get_or_insert(ClusterId(store.id().0));
        match initial_state {
            Some((index, state)) => {
                Node::create_from(id, &members, store, options.clone(), index, serialize(state))?
            }
            None => Node::create(id, &members, store, options.clone())?,
        };
    }
    Ok(())
}
