//! `cargo xtask peers`: compares other systems with ours: libraries in one process, and etcd and
//! ZooKeeper on real nodes. Systems that are not installed are reported and skipped.

mod etcd;
mod real;
mod servers;
mod table;
mod zookeeper;

use crate::{
    algorithms::Catalogue,
    cluster::{ReportDir, root_dir, target_dir},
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
    let (has_protoc, has_etcd) = (is_installed("protoc"), is_installed("etcd"));
    let has_zookeeper = Path::new(zookeeper::JAR).exists() && is_installed("java");
    let mut systems = Vec::new();
    systems.extend((has_protoc && has_etcd).then_some(&etcd::ETCD));
    systems.extend(has_zookeeper.then_some(&zookeeper::ZOOKEEPER));
    let mut signals = Handler::install()?;
    let report_dir = match &flags.out {
        Some(_) if systems.is_empty() => {
            return Err(refusal(
                "--out: the report compares our nodes with other servers: install `protoc` and `etcd`, \
                 or ZooKeeper (Debian: protobuf-compiler, etcd-server, zookeeper)",
            ));
        }
        out => out.as_deref().map(ReportDir::from_flag).transpose()?,
    };
    if !has_protoc {
        crate::output::eshowln!(
            "left out: raft-rs and etcd, whose clients need `protoc` to be built (Debian: protobuf-compiler)"
        );
    }
    let status = signals.step(async {
        let mut cargo = tokio::process::Command::from(library_benchmark_command(has_protoc));
        let status = cargo.kill_on_drop(true).status().await;
        let succeeded = status.context("starting cargo")?.success();
        Ok(if succeeded { DONE } else { FAILED })
    })?;
    if status != DONE {
        return Ok(status);
    }
    if !has_etcd {
        crate::output::eshowln!(
            "left out: etcd on real nodes, which is not installed (Debian: etcd-server)"
        );
    }
    if !has_zookeeper {
        crate::output::eshowln!("left out: ZooKeeper, which is not installed (Debian: zookeeper)");
    }
    if !systems.is_empty() {
        let report_dir = report_dir.as_ref().map(|report_dir| &*report_dir.path);
        return real::run_comparison(
            signals,
            catalogue,
            &systems,
            &load_generator_path(has_protoc)?,
            report_dir,
        );
    }
    Ok(DONE)
}

/// Builds and runs the program that drives the other libraries.
fn library_benchmark_command(has_protoc: bool) -> Command {
    cargo_command("run", has_protoc)
}

/// A cargo command for that program. It shares this workspace's target directory, so that common
/// dependencies are built once.
fn cargo_command(command: &str, has_protoc: bool) -> Command {
    let mut cargo = Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    cargo
        .args([command, "--release", "--locked", "--manifest-path"])
        .arg(root_dir().join("bench/peers/Cargo.toml"))
        .env("CARGO_TARGET_DIR", target_dir());
    if !has_protoc {
        cargo.arg("--no-default-features");
    }
    cargo
}

/// The path of the program built by [`library_benchmark_command`]. Cargo has to be asked, because `build.target`
/// changes the directory.
fn load_generator_path(has_protoc: bool) -> anyhow::Result<PathBuf> {
    let output = cargo_command("build", has_protoc)
        .args(["--quiet", "--message-format=json-render-diagnostics"])
        .stderr(Stdio::inherit())
        .output()
        .context("starting cargo")?;
    let program = parse_executable_path(&String::from_utf8_lossy(&output.stdout));
    program.context("cargo did not report the path of the load generator")
}

/// Extracts the executable's path from cargo's `--message-format=json` output.
fn parse_executable_path(cargo_output: &str) -> Option<PathBuf> {
    cargo_output.lines().find_map(|line| {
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
    fn load_generator_path_is_parsed_from_cargo_output() {
        let cargo_output = r#"{"reason":"compiler-artifact","target":{"name":"bench"},"executable":null}
{"reason":"compiler-artifact","target":{"name":"peers"},"executable":"/t/TRIPLE/release/peers"}
{"reason":"build-finished","success":true}"#;
        let program = parse_executable_path(cargo_output);
        assert_eq!(program, Some("/t/TRIPLE/release/peers".into()));
        assert_eq!(parse_executable_path("{}"), None);
    }
}
