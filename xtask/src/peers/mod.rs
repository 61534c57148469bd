//! `cargo xtask peers`: compares other systems with ours: libraries in one process, and etcd and
//! ZooKeeper on real nodes. Systems that are not installed are reported and skipped.

mod etcd;
mod real;
mod servers;
mod table;
mod zookeeper;

use crate::{
    algorithms::Catalogue,
    cluster::{ReportDir, root, target},
    exit_status::{DONE, FAILED, refusal},
    flags::PeersFlags,
    interrupt::Handler,
};
use anyhow::Context as _;
use serde_json::Value;
use std::{
    env,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

/// Runs `peers`.
pub(crate) fn run(flags: &PeersFlags, catalogue: Catalogue) -> anyhow::Result<u8> {
    let (protoc, etcd) = (is_installed("protoc"), is_installed("etcd"));
    let zookeeper = Path::new(zookeeper::JAR).exists() && is_installed("java");
    let mut systems = Vec::new();
    systems.extend((protoc && etcd).then_some(&etcd::ETCD));
    systems.extend(zookeeper.then_some(&zookeeper::ZOOKEEPER));
    let mut signals = Handler::install()?;
    let directory = match &flags.out {
        Some(_) if systems.is_empty() => {
            return Err(refusal(
                "--out: the report compares our nodes with other servers: install `protoc` and `etcd`, \
                 or ZooKeeper (Debian: protobuf-compiler, etcd-server, zookeeper)",
            ));
        }
        out => out.as_deref().map(ReportDir::from_flag).transpose()?,
    };
    if !protoc {
        crate::output::eshowln!(
            "left out: raft-rs and etcd, whose clients need `protoc` to be built (Debian: protobuf-compiler)"
        );
    }
    let status = signals.step(async {
        let mut cargo = tokio::process::Command::from(libraries(protoc));
        let status = cargo.kill_on_drop(true).status().await;
        let is_done = status.context("starting cargo")?.success();
        Ok(if is_done { DONE } else { FAILED })
    })?;
    if status != DONE {
        return Ok(status);
    }
    if !etcd {
        crate::output::eshowln!(
            "left out: etcd on real nodes, which is not installed (Debian: etcd-server)"
        );
    }
    if !zookeeper {
        crate::output::eshowln!("left out: ZooKeeper, which is not installed (Debian: zookeeper)");
    }
    if !systems.is_empty() {
        let directory = directory.as_ref().map(|directory| &*directory.path);
        return real::show(signals, catalogue, &systems, &program(protoc)?, directory);
    }
    Ok(DONE)
}

/// Builds and runs the program that drives the other libraries.
fn libraries(protoc: bool) -> Command {
    cargo("run", protoc)
}

/// A cargo command for that program. It shares this workspace's target directory, so that common
/// dependencies are built once.
fn cargo(command: &str, protoc: bool) -> Command {
    let mut cargo = Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    cargo
        .args([command, "--release", "--locked", "--manifest-path"])
        .arg(root().join("bench/peers/Cargo.toml"))
        .env("CARGO_TARGET_DIR", target());
    if !protoc {
        cargo.arg("--no-default-features");
    }
    cargo
}

/// The path of the program built by [`libraries`]. Cargo has to be asked, because `build.target`
/// changes the directory.
fn program(protoc: bool) -> anyhow::Result<PathBuf> {
    let output = cargo("build", protoc)
        .args(["--quiet", "--message-format=json-render-diagnostics"])
        .stderr(Stdio::inherit())
        .output()
        .context("starting cargo")?;
    let program = executable(&String::from_utf8_lossy(&output.stdout));
    program.context("cargo did not report the path of the load generator")
}

/// Extracts the executable's path from cargo's `--message-format=json` output.
fn executable(printed: &str) -> Option<PathBuf> {
    printed.lines().find_map(|line| {
        let message: Value = serde_json::from_str(line).ok()?;
        message["executable"].as_str().map(PathBuf::from)
    })
}

fn is_installed(program: &str) -> bool {
    let exit_status = Command::new(program)
        .arg("--version")
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status();
    exit_status.is_ok_and(|status| status.success())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_load_of_etcd_is_where_cargo_has_built_it() {
        let printed = r#"{"reason":"compiler-artifact","target":{"name":"bench"},"executable":null}
{"reason":"compiler-artifact","target":{"name":"peers"},"executable":"/t/TRIPLE/release/peers"}
{"reason":"build-finished","success":true}"#;
        let program = executable(printed);
        assert_eq!(program, Some("/t/TRIPLE/release/peers".into()));
        assert_eq!(executable("{}"), None);
    }
}
