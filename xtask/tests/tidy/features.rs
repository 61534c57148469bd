//! Reference pages name the feature that an item needs. The compiler gives no hint for a method that is not compiled in.

use super::sources::{members, root, rust_files};
use std::{fs, path::Path};

/// The packages whose reference pages users read.
fn libraries() -> impl Iterator<Item = String> {
    let is_library = |member: &String| !member.starts_with("bench") && member != "xtask";
    members().into_iter().filter(is_library)
}

/// The source of a module that `file` declares.
fn module_source(file: &Path, name: &str) -> String {
    let directory = file.parent().expect("it is in a directory");
    let directory = match file.file_stem().and_then(|stem| stem.to_str()) {
        Some("lib" | "mod") | None => directory.to_owned(),
        Some(stem) => directory.join(stem),
    };
    let flat_source = fs::read_to_string(directory.join(format!("{name}.rs")));
    let read_nested_source = || fs::read_to_string(directory.join(name).join("mod.rs"));
    flat_source.or_else(|_| read_nested_source()).expect(name)
}

/// A public module names its feature in its module documentation. A private module adds methods to
/// other modules' types, and each method must name the feature.
#[test]
fn feature_gated_items_document_their_feature() {
    let mut checked_count = 0;
    for file in libraries().flat_map(|library| rust_files(&root().join(library).join("src"))) {
        let text = fs::read_to_string(&file).expect("it was found");
        for (previous_line, line) in text.lines().zip(text.lines().skip(1)) {
            let feature = previous_line.strip_prefix("#[cfg(feature = \"");
            let feature = feature.and_then(|rest| rest.strip_suffix("\")]"));
            let (Some(feature), Some(line)) = (feature, line.strip_suffix(';')) else {
                continue;
            };
            let phrase = format!("eature `{feature}`");
            if let Some(name) = line.strip_prefix("pub mod ") {
                let source = module_source(&file, name);
                let mut module_docs = source.lines().take_while(|line| line.starts_with("//!"));
                let is_mentioned = module_docs.any(|line| line.contains(&phrase));
                assert!(is_mentioned, "the page of `{name}` lacks: F{phrase}");
                checked_count += 1;
            } else if let Some(name) = line.strip_prefix("mod ") {
                let source = module_source(&file, name);
                checked_count += assert_methods_mention(&phrase, &source);
            }
        }
    }
    assert!(checked_count > 10, "only {checked_count} are found");
}

/// Asserts that every public method's documentation contains `phrase`. Returns their number.
fn assert_methods_mention(phrase: &str, source: &str) -> usize {
    let mut method_count = 0;
    let mut is_mentioned = false;
    for line in source.lines().map(str::trim_start) {
        if line.starts_with("///") {
            is_mentioned |= line.contains(phrase);
        } else if line.starts_with("pub fn ") || line.starts_with("pub async fn ") {
            assert!(is_mentioned, "`{line}` lacks: F{phrase}");
            method_count += 1;
            is_mentioned = false;
        } else if !line.starts_with("#[") {
            // Only attributes stand between a method and its documentation.
            is_mentioned = false;
        }
    }
    method_count
}

/// By default docs.rs omits feature-gated items.
#[test]
fn published_pages_show_every_feature() {
    for library in libraries() {
        let text = fs::read_to_string(root().join(&library).join("Cargo.toml")).expect(&library);
        let manifest: toml::Table = text.parse().expect(&library);
        let mut value = manifest.get("package");
        for name in ["metadata", "docs", "rs", "all-features"] {
            value = value.and_then(|table| table.get(name));
        }
        let has_all_features = value.and_then(toml::Value::as_bool);
        assert_eq!(has_all_features, Some(true), "{library}");
    }
}
