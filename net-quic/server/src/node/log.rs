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
    let text = env::var_os(FILTER_ENV_VAR).unwrap_or_default();
    let (filter, mistakes) = build_filter(&text.to_string_lossy());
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

/// Builds the filter, and lists likely mistakes in `text`. Taken literally, a mistyped directive
/// would disable all other output, including errors.
fn build_filter(text: &str) -> (EnvFilter, Vec<String>) {
    let parts = text.split(',').map(str::trim);
    let parts = parts.filter(|part| !part.is_empty());
    let (mut parts, invalid_parts): (Vec<_>, Vec<_>) =
        parts.partition(|part| is_valid_directive(part));
    let mut mistakes: Vec<_> = invalid_parts
        .iter()
        .map(|part| {
            format!(
                "`{part}` selects nothing: write off, error, warn, info, debug or trace, or one of them for a module, such \
                 as warn,net_quic=debug"
            )
        })
        .collect();
    if !parts.iter().any(|part| part.parse::<LevelFilter>().is_ok()) {
        let suspicious_parts = parts.iter().filter(|part| is_unknown_target(part));
        mistakes.extend(suspicious_parts.map(|part| {
            format!(
                "`{part}` is not a log level, so it is treated as a module; warnings from other \
                 modules are shown too"
            )
        }));
        if parts.is_empty() || !mistakes.is_empty() {
            parts.push("warn");
        }
    }
    let directives: Vec<_> = parts
        .into_iter()
        .flat_map(with_current_crate_name)
        .collect();
    (
        EnvFilter::builder().parse_lossy(directives.join(",")),
        mistakes,
    )
}

/// Up to release 0.1.1 this crate's modules were in `xtask`, so a directive for `xtask` selects both.
fn with_current_crate_name(directive: &str) -> impl Iterator<Item = String> {
    let rest = directive.strip_prefix("xtask");
    let current_directive = rest.map(|rest| format!("consensus_node{rest}"));
    current_directive.into_iter().chain([directive.to_owned()])
}

fn is_valid_directive(part: &str) -> bool {
    // A span may have fields with any value.
    part.parse::<Directive>().is_ok() && (part.contains('[') || !part.contains([' ', '\t', ';']))
}

fn is_unknown_target(part: &str) -> bool {
    let module = part.split("::").next().unwrap_or_default();
    !part.contains(['[', '=']) && !KNOWN_TARGETS.contains(&module)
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
        for (text, module, mistake_count) in [
            (
                "warn, consensus_request=trace",
                "consensus_request=trace",
                0,
            ),
            ("warn,xtask::node=info", "consensus_node::node=info", 0),
            ("warn,own_algorithm", "own_algorithm=trace", 0),
            ("own_algorithm", "own_algorithm=trace", 1),
            ("warning", "warning=trace", 1),
            ("raft=verbose,net_quic=info", "net_quic=info", 1),
        ] {
            let (filter, problems) = build_filter(text);
            let filter = filter.to_string();
            let parts: Vec<_> = filter.split(',').collect();
            assert!(
                parts.contains(&"warn") && parts.contains(&module),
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
