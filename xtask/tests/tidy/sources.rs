//! Source files of the repository, and rules for all of them.

use std::{
    fs,
    path::{Path, PathBuf},
};

/// The workspace's root.
pub(crate) fn root() -> PathBuf {
    let manifest_dir = Path::new(env!("CARGO_MANIFEST_DIR"));
    manifest_dir.parent().expect("this package is in a workspace").to_owned()
}

/// The directories of the packages, in the order of the workspace.
pub(crate) fn members() -> Vec<String> {
    let text = fs::read_to_string(root().join("Cargo.toml")).expect("the workspace has one");
    let manifest: toml::Table = text.parse().expect("cargo has read it too");
    let members = manifest["workspace"]["members"].as_array();
    let names = members.expect("a list").iter().filter_map(|name| name.as_str());
    names.map(str::to_owned).collect()
}

/// The packages that implement a protocol.
pub(crate) fn protocols() -> Vec<String> {
    let non_protocols = ["consensus-core", "net-quic", "bench", "xtask"];
    members()
        .into_iter()
        .filter(|name| !non_protocols.contains(&name.as_str()) && !name.contains('/'))
        .collect()
}

/// Every Rust file below `directory`, in order.
pub(crate) fn rust_files(directory: &Path) -> Vec<PathBuf> {
    let mut files = files_below(directory);
    files.retain(|path| path.extension().is_some_and(|extension| extension == "rs"));
    files
}

/// Every file below `directory`, in order.
pub(crate) fn files_below(directory: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    let mut directories = vec![directory.to_owned()];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            let path = entry.path();
            if path.is_dir() && entry.file_name() != "target" {
                directories.push(path);
            } else if path.is_file() {
                files.push(path);
            }
        }
    }
    files.sort();
    files
}

/// Every Rust file of every package.
pub(crate) fn all_rust_files() -> Vec<PathBuf> {
    let root = root();
    let files: Vec<_> = members()
        .iter()
        // A nested package is found with its parent.
        .filter(|member| !member.contains('/'))
        .flat_map(|member| rust_files(&root.join(member)))
        .collect();
    assert!(files.len() > members().len(), "the files are found");
    files
}

/// The code of a line: everything before a comment. A string that contains `//` is cut off there.
pub(crate) fn strip_comment(line: &str) -> &str {
    line.split("//").next().unwrap_or(line)
}

/// Code has no TODO markers: missing features are documented, or have an issue.
#[test]
fn no_todo_markers_are_left() {
    let forbidden_macros = ["todo!(", "unimplemented!(", "dbg!("];
    let this_file = Path::new("tidy").join("sources.rs");
    for file in all_rust_files().iter().filter(|file| !file.ends_with(&this_file)) {
        let text = fs::read_to_string(file).expect("it was found");
        for (line_index, line) in text.lines().enumerate() {
            for word in forbidden_macros {
                assert!(
                    !strip_comment(line).contains(word),
                    "{}:{}: {word}…)",
                    file.display(),
                    line_index + 1
                );
            }
        }
    }
}

/// The workspace's lints apply only to packages with `[lints] workspace = true`.
#[test]
fn every_package_takes_the_workspace_lints() {
    for member in members() {
        let text = fs::read_to_string(root().join(&member).join("Cargo.toml")).expect(&member);
        let manifest: toml::Table = text.parse().expect(&member);
        let lints = manifest.get("lints").and_then(|lints| lints.get("workspace"));
        assert_eq!(
            lints.and_then(toml::Value::as_bool),
            Some(true),
            "{member} goes without the workspace's lints"
        );
    }
}
