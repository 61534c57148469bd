//! Dependencies between the crates, and below the protocol crates.

use super::sources::{members, protocols, root};
use std::{collections::BTreeSet, fs, process::Command};

/// Maximum number of packages on which a protocol crate may depend, macros included.
const PROTOCOL_DEPENDENCIES_MAX: usize = 20;

/// Packages that give access to a clock, a socket, a thread, a file or random numbers.
const FORBIDDEN_PROTOCOL_DEPENDENCIES: [&str; 12] = [
    "tokio",
    "quinn",
    "quinn-proto",
    "rustls",
    "mio",
    "rustix",
    "libc",
    "rand",
    "getrandom",
    "tracing",
    "log",
    "stateright",
];

/// One line in `format` for each package that a user builds with `package`: without features or tests.
fn cargo_tree(package: &str, format: &str) -> String {
    cargo_tree_of(&[package], format)
}

fn cargo_tree_of(packages: &[&str], format: &str) -> String {
    let cargo = std::env::var_os("CARGO").expect("cargo runs the tests");
    let output = Command::new(cargo)
        .current_dir(root())
        .args(["tree", "--offline", "--locked"])
        .args(packages.iter().flat_map(|package| ["--package", package]))
        .args(["--edges", "normal,build", "--prefix", "none", "--format", format])
        .output()
        .expect("cargo can be run");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).expect("names of packages are text")
}

/// The names of the packages on which `package` depends.
fn transitive_dependencies(package: &str) -> BTreeSet<String> {
    let text = cargo_tree(package, "{p}");
    let names = text.lines().filter_map(|line| line.split(' ').next());
    let mut names: BTreeSet<String> = names.map(str::to_owned).collect();
    names.remove(package);
    names
}

fn manifest(member: &str) -> toml::Table {
    let text = fs::read_to_string(root().join(member).join("Cargo.toml")).expect(member);
    text.parse().expect(member)
}

/// The names of the workspace's packages, in the order of [`members`].
fn packages() -> Vec<String> {
    let package_name_of =
        |member: &String| Some(manifest(member)["package"]["name"].as_str()?.to_owned());
    let names: Option<_> = members().iter().map(package_name_of).collect();
    names.expect("every package has a name")
}

/// The packages of this workspace in the given tables of a manifest.
fn workspace_dependencies(member: &str, tables: &[&str]) -> BTreeSet<String> {
    let manifest = manifest(member);
    let tables = tables.iter().filter_map(|table| manifest.get(*table));
    let names = tables.filter_map(toml::Value::as_table).flat_map(toml::Table::keys);
    let packages = packages();
    names.filter(|name| packages.contains(name)).cloned().collect()
}

#[test]
fn members_depend_only_on_earlier_members() {
    let (members, packages) = (members(), packages());
    for (index, member) in members.iter().enumerate() {
        for dependency in workspace_dependencies(member, &["dependencies", "build-dependencies"]) {
            let dependency_index = packages.iter().position(|name| *name == dependency);
            assert!(
                dependency_index.is_some_and(|dependency_index| dependency_index < index),
                "{member} depends on {dependency}, which comes after it"
            );
        }
    }
}

#[test]
fn protocols_depend_only_on_the_core() {
    for protocol in protocols() {
        let mut dependencies = workspace_dependencies(
            &protocol,
            &["dependencies", "build-dependencies", "dev-dependencies"],
        );
        // Examples and tests on real nodes need the transport; the crate itself must not.
        if !workspace_dependencies(&protocol, &["dependencies", "build-dependencies"])
            .contains("net-quic")
        {
            dependencies.remove("net-quic");
        }
        // The tests of replicated shards need a log protocol. The library itself must not depend on
        // one.
        if protocol == "twophase"
            && !workspace_dependencies(&protocol, &["dependencies"]).contains("raft")
        {
            dependencies.remove("raft");
        }
        assert_eq!(dependencies, BTreeSet::from(["consensus-core".to_owned()]), "of {protocol}");
    }
}

#[test]
fn transport_depends_only_on_the_core() {
    assert_eq!(
        workspace_dependencies("net-quic", &["dependencies"]),
        BTreeSet::from(["consensus-core".to_owned()])
    );
    assert!(
        workspace_dependencies("consensus-core", &["dependencies", "dev-dependencies"]).is_empty()
    );
}

#[test]
fn the_server_contains_no_benchmark_simulator_or_attack() {
    let dependencies = cargo_tree("consensus-node", "{p} {f}");
    for line in dependencies.lines() {
        let (name, features) = (line.split(' ').next(), line.rsplit(' ').next());
        assert!(!matches!(name, Some("bench" | "plotters")), "{line}");
        let mut features = features.unwrap_or_default().split(',');
        let forbidden_features = ["sim", "model", "check", "faults", "hostile"];
        assert!(!features.any(|name| forbidden_features.contains(&name)), "{line}");
    }
    assert!(dependencies.contains(" monitor\n"), "features are listed: {dependencies}");
}

#[test]
fn protocol_reaches_no_clock_socket_thread_or_random_source() {
    for protocol in protocols() {
        let dependencies = transitive_dependencies(&protocol);
        for forbidden in FORBIDDEN_PROTOCOL_DEPENDENCIES {
            assert!(!dependencies.contains(forbidden), "{protocol} reaches {forbidden}");
        }
        assert!(
            dependencies.len() <= PROTOCOL_DEPENDENCIES_MAX,
            "{protocol} is built from {} crates: {dependencies:?}",
            dependencies.len()
        );
    }
}

/// The compiler then keeps the standard library's clocks and files out as well.
#[test]
fn protocols_are_no_std_and_forbid_unsafe_code() {
    for protocol in protocols() {
        let file = root().join(&protocol).join("src/lib.rs");
        let text = fs::read_to_string(file).expect(&protocol);
        for attribute in ["#![no_std]", "#![forbid(unsafe_code)]"] {
            assert!(text.lines().any(|line| line == attribute), "{protocol} lacks {attribute}");
        }
    }
}

/// Otherwise `cargo bench` compiles again everything above the package that differs.
#[test]
fn the_benchmarks_share_the_libraries_of_xtask() {
    let alone = cargo_tree("xtask", "{p} {f}");
    let together = cargo_tree_of(&["xtask", "bench-programs"], "{p} {f}");
    let together: BTreeSet<_> = together.lines().collect();
    let mut shared = transitive_dependencies("bench-programs");
    // Only Criterion and the commands of `xtask` depend on it.
    shared.remove("regex-automata");
    let is_shared = |line: &&str| line.split(' ').next().is_some_and(|name| shared.contains(name));
    for line in alone.lines().filter(is_shared) {
        let line = line.trim_end_matches(" (*)");
        assert!(together.contains(line), "the benchmarks add a feature to {line}");
    }
    assert_eq!(transitive_dependencies("bench-launchers"), BTreeSet::new());
}

#[test]
fn production_profiles_optimise_every_package() {
    let manifest = manifest(".");
    for name in ["release", "bench", "measure"] {
        let setting = |key| manifest["profile"].get(name)?.get(key);
        assert_eq!(setting("opt-level"), None, "{name}");
        assert_eq!(setting("package"), None, "{name}");
        let parent = setting("inherits").and_then(toml::Value::as_str);
        assert!(matches!(parent, None | Some("release" | "bench")), "{name}");
    }
}

/// A crate at level 1 calls the instances of `Vec::push` and the like that its unoptimised
/// dependencies have compiled. Every figure of `cargo xtask` would be worse.
#[test]
fn measured_nodes_call_no_unoptimised_code() {
    let text = fs::read_to_string(root().join("Cargo.toml")).expect("the workspace has one");
    let manifest: toml::Table = text.parse().expect("it is TOML");
    let profile = &manifest["profile"]["xtask"];
    assert_eq!(profile.get("opt-level"), None, "the default is 3");
    let dependencies = &transitive_dependencies("bench") & &BTreeSet::from_iter(packages());
    assert!(dependencies.contains("consensus-node-core"));
    let hot_packages =
        ["*", "bench", "bytes", "crc32c", "quinn", "quinn-proto", "ring", "rustls", "tokio"];
    for (name, table) in profile["package"].as_table().expect("a table") {
        let is_hot = dependencies.contains(name) || hot_packages.contains(&name.as_str());
        let opt_level = table["opt-level"].as_integer();
        let is_allowed = matches!(opt_level, Some(2 | 3)) || (opt_level == Some(0) && !is_hot);
        assert!(is_allowed, "{name}");
    }
}
