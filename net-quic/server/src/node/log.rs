//! The node's log on standard error: warnings and errors, or what `RUST_LOG` selects.

use crate::{stderr_queue, terminal::Terminal};
use std::env;
use tracing_subscriber::{
    EnvFilter,
    filter::{Directive, LevelFilter},
};

const FILTER_ENV_VAR: &str = "RUST_LOG";
/// Crates that log, and the target of request traces. Any other word without a level may be a typo.
const KNOWN_TARGETS: [&str; 12] = [
    "bench",
    "consensus_core",
    "consensus_node",
    "consensus_request",
    "mio",
    "net_quic",
    "quinn",
    "quinn_proto",
    "quinn_udp",
    "rustls",
    "tokio",
    "xtask",
];

/// Initializes logging. A mistake in `RUST_LOG` neither stops the node from starting nor hides
/// errors.
pub(super) fn start() {
    let filter_text = env::var_os(FILTER_ENV_VAR).unwrap_or_default();
    let (filter, mistakes) = build_filter(&filter_text.to_string_lossy());
    let queue = stderr_queue::start();
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_ansi(Terminal::of_stderr().has_colours)
        .with_writer(move || queue)
        // These reports would bypass the queue.
        .log_internal_errors(false)
        .init();
    for mistake in mistakes {
        tracing::warn!("{FILTER_ENV_VAR}: {mistake}");
    }
}

/// Builds the filter, and lists likely mistakes in `filter_text`. Taken literally, a mistyped directive
/// would disable all other output, including errors.
fn build_filter(filter_text: &str) -> (EnvFilter, Vec<String>) {
    let directives = filter_text.split(',').map(str::trim);
    let directives = directives.filter(|directive| !directive.is_empty());
    let (mut directives, invalid_directives): (Vec<_>, Vec<_>) =
        directives.partition(|directive| is_valid_directive(directive));
    let mut mistakes: Vec<_> = invalid_directives
        .iter()
        .map(|directive| {
            format!(
                "`{directive}` selects nothing: write off, error, warn, info, debug or trace, or one of them for a module, such \
                 as warn,net_quic=debug"
            )
        })
        .collect();
    if !directives.iter().any(|directive| directive.parse::<LevelFilter>().is_ok()) {
        let suspicious_directives =
            directives.iter().filter(|directive| is_unknown_target(directive));
        mistakes.extend(suspicious_directives.map(|directive| {
            format!(
                "`{directive}` is not a log level, so it is treated as a module; warnings from other \
                 modules are shown too"
            )
        }));
        if directives.is_empty() || !mistakes.is_empty() {
            directives.push("warn");
        }
    }
    let expanded_directives: Vec<_> =
        directives.into_iter().flat_map(with_current_crate_name).collect();
    (EnvFilter::builder().parse_lossy(expanded_directives.join(",")), mistakes)
}

/// Up to release 0.1.1 this crate's modules were in `xtask`, so a directive for `xtask` selects both.
fn with_current_crate_name(directive: &str) -> impl Iterator<Item = String> {
    let suffix = directive.strip_prefix("xtask");
    let current_directive = suffix.map(|suffix| format!("consensus_node{suffix}"));
    current_directive.into_iter().chain([directive.to_owned()])
}

fn is_valid_directive(directive: &str) -> bool {
    // A span may have fields with any value.
    directive.parse::<Directive>().is_ok()
        && (directive.contains('[') || !directive.contains([' ', '\t', ';']))
}

fn is_unknown_target(directive: &str) -> bool {
    let module = directive.split("::").next().unwrap_or_default();
    !directive.contains(['[', '=']) && !KNOWN_TARGETS.contains(&module)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn typo_in_the_filter_never_disables_errors() {
        for (text, expected) in [
            ("", "warn"),
            (" , ", "warn"),
            ("info ", "info"),
            ("WARN", "warn"),
            ("net_quic", "net_quic=trace"),
            ("quinn::connection", "quinn::connection=trace"),
            ("own_algorithm=debug", "own_algorithm=debug"),
        ] {
            let (filter, mistakes) = build_filter(text);
            assert_eq!((filter.to_string().as_str(), mistakes.len()), (expected, 0));
        }
        for (text, expected_directive, mistake_count) in [
            ("warn, consensus_request=trace", "consensus_request=trace", 0),
            ("warn,xtask::node=info", "consensus_node::node=info", 0),
            ("warn,own_algorithm", "own_algorithm=trace", 0),
            ("own_algorithm", "own_algorithm=trace", 1),
            ("warning", "warning=trace", 1),
            ("raft=verbose,net_quic=info", "net_quic=info", 1),
        ] {
            let (filter, problems) = build_filter(text);
            let filter = filter.to_string();
            let directives: Vec<_> = filter.split(',').collect();
            assert!(
                directives.contains(&"warn") && directives.contains(&expected_directive),
                "{filter}"
            );
            assert_eq!(problems.len(), mistake_count, "{problems:?}");
        }
        for text in ["raft=verbose", "raft = debug", "info warn", "info;warn"] {
            let (filter, mistakes) = build_filter(text);
            assert_eq!(filter.to_string(), "warn", "{text}");
            assert!(mistakes[0].contains(text), "{mistakes:?}");
        }
    }
}
