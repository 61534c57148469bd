//! Readable debug output: `Ballot { round: 2, node: NodeId(1), boot: Boot(1) }` becomes `2.1`.

use alloc::{string::String, vec::Vec};

/// Shortens the `Debug` text of a message or record. IDs and numbers lose their wrappers, and byte
/// strings their `b`. Ballots become `round.node` (plus the boot number after a restart), instances
/// `key@version`, transactions `coordinator:boot:sequence`, and terms and members plain numbers.
#[must_use]
pub fn plain(text: &str) -> String {
    let text = strip_wrappers(text);
    let text = rewrite_structs(&text, "Ballot { round: ", |fields| {
        let mut parts = fields.split(", ");
        let round = parts.next()?;
        let node = parts.next()?.strip_prefix("node: ")?;
        match parts.next()?.strip_prefix("boot: ")? {
            "0" | "1" => Some(alloc::format!("{round}.{node}")),
            boot => Some(alloc::format!("{round}.{node}.{boot}")),
        }
    });
    let text = rewrite_structs(&text, "Epoch { round: ", |fields| {
        let (round, owner) = fields.split_once(", owner: ")?;
        (owner == "0").then(|| String::from(round))
    });
    let text = rewrite_structs(&text, "Member { node: ", |fields| {
        let (node, rest) = fields.split_once(", ")?;
        (rest == "disk: DiskId(0), context: \"\"").then(|| String::from(node))
    });
    let text = rewrite_structs(&text, "Instance { key: ", |fields| {
        let (key, version) = fields.split_once(", version: ")?;
        Some(alloc::format!("{}@{version}", key.trim_matches('"')))
    });
    let text = rewrite_structs(&text, "Transaction { coordinator: ", |fields| {
        let (coordinator, rest) = fields.split_once(", boot: ")?;
        let (boot, sequence) = rest.split_once(", sequence: ")?;
        Some(alloc::format!("{coordinator}:{boot}:{sequence}"))
    });
    let text = replace_lowest_ballots_with_none(&text.replace("Some(", "("));
    text.replace(" { ", " ").replace(" }", "")
}

/// Replaces the lowest ballot or epoch, `0.0`, by `none`. Quoted values stay as they are.
fn replace_lowest_ballots_with_none(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    let mut is_quoted = false;
    for part in text.split_inclusive('"') {
        match is_quoted {
            true => out.push_str(part),
            false => out.push_str(&part.replace("0.0", "none")),
        }
        let backslashes = part.bytes().rev().skip(1).take_while(|byte| *byte == b'\\');
        is_quoted ^= backslashes.count().is_multiple_of(2);
    }
    out
}

/// Replaces newtypes and byte strings by their content.
fn strip_wrappers(text: &str) -> String {
    const WRAPPERS: [&str; 9] = [
        "NodeId(",
        "Boot(",
        "Version(",
        "Lsn(",
        "Token(",
        "Index(",
        "Sequence(",
        "GroupId(",
        "Time(",
    ];
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    // For every open parenthesis, whether it belongs to a wrapper.
    let mut is_wrapper_by_open_paren: Vec<bool> = Vec::new();
    while let Some(c) = rest.chars().next() {
        let starts_word = !out.ends_with(|c: char| c.is_alphanumeric());
        if starts_word
            && let Some(wrapper) = WRAPPERS.iter().find(|prefix| rest.starts_with(**prefix))
        {
            is_wrapper_by_open_paren.push(true);
            rest = &rest[wrapper.len()..];
            continue;
        }
        if starts_word && rest.starts_with("b\"") {
            rest = &rest[1..];
            continue;
        }
        rest = &rest[c.len_utf8()..];
        match c {
            '(' => is_wrapper_by_open_paren.push(false),
            ')' if is_wrapper_by_open_paren.pop() == Some(true) => continue,
            _ => {}
        }
        out.push(c);
    }
    out
}

/// Replaces every `prefix … }` by the result of `replace_fields` for the enclosed text.
fn rewrite_structs(
    text: &str,
    prefix: &str,
    replace_fields: impl Fn(&str) -> Option<String>,
) -> String {
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(offset) = rest.find(prefix) {
        let contents = &rest[offset + prefix.len()..];
        let Some(end) = contents.find(" }") else {
            break;
        };
        out.push_str(&rest[..offset]);
        match replace_fields(&contents[..end]) {
            Some(replacement) => out.push_str(&replacement),
            None => out.push_str(&rest[offset..offset + prefix.len() + end + 2]),
        }
        rest = &contents[end + 2..];
    }
    out.push_str(rest);
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Ballot, Boot, NodeId, contract::register::*};
    use alloc::format;

    #[test]
    fn only_the_lowest_ballot_becomes_none() {
        let text = r#"Ballot { round: 0, node: NodeId(0), boot: Boot(0) }, b"10.0""#;
        assert_eq!(plain(text), r#"none, "10.0""#);
    }

    #[test]
    fn wrappers_are_removed() {
        #[derive(Debug)]
        #[allow(dead_code, reason = "read by Debug")]
        struct Accept {
            instance: Instance,
            ballot: Ballot,
            value: Option<bytes::Bytes>,
        }
        let instance = Instance { key: "k".into(), version: Version(1) };
        let mut ballot = Ballot::first(NodeId(2), Boot(1));
        let value = Some(bytes::Bytes::from("X"));
        let accept = Accept { instance: instance.clone(), ballot, value: value.clone() };
        assert_eq!(
            plain(&format!("{accept:?}")),
            r#"Accept instance: k@1, ballot: 1.2, value: ("X")"#
        );
        ballot.boot = Boot(3);
        let accept = Accept { instance, ballot, value };
        assert!(plain(&format!("{accept:?}")).contains("ballot: 1.2.3,"));
    }
}
