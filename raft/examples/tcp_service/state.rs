//! The application: a map of strings.

use raft::{Bytes, StoreError as Error};
use std::{collections::BTreeMap, sync::Arc};

/// Cheap to clone, so that another thread can serialize it. Its order is the same on every node, so
/// all members of a new cluster get equal bytes.
pub(crate) type State = BTreeMap<Arc<str>, Arc<str>>;

/// A command is `KEY=VALUE`.
pub(crate) fn apply(state: &mut State, command: &str) {
    state.extend(command.split_once('=').map(|(key, value)| (key.into(), value.into())));
}

/// The commands that rebuild the state, each after its length.
pub(crate) fn serialize(state: &State) -> String {
    let command = |(key, value): (&Arc<str>, &Arc<str>)| {
        format!("{}:{key}={value}", key.len() + 1 + value.len())
    };
    state.iter().map(command).collect()
}

pub(crate) fn deserialize(bytes: &Bytes) -> Result<State, Error> {
    let mut state = State::new();
    let mut text = str::from_utf8(bytes)?;
    while let Some((length, rest)) = text.split_once(':') {
        let (command, rest) =
            rest.split_at_checked(length.parse()?).ok_or("the snapshot is malformed")?;
        apply(&mut state, command);
        text = rest;
    }
    Ok(state)
}
