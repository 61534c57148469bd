//! Documentation pages: every link target exists, every paper that is cited is listed, and the
//! metrics are explained.

use crate::sources::{all_rust_files, files_below, members, root};
use net_quic::Counter;
use std::{
    fs,
    path::{Path, PathBuf},
};

fn pages() -> Vec<PathBuf> {
    let top_level = fs::read_dir(root()).expect("it is there");
    let top_level = top_level.flatten().map(|entry| entry.path());
    top_level
        .chain(files_below(&root().join("docs")))
        .filter(|path| path.extension().is_some_and(|extension| extension == "md"))
        .collect()
}

/// The lines outside of code.
fn prose_lines(page: &Path) -> Vec<String> {
    let text = fs::read_to_string(page).expect("it was found");
    let blocks = text.split("```").step_by(2);
    blocks.flat_map(str::lines).map(str::to_owned).collect()
}

/// The anchor of a heading in links.
fn anchor(heading: &str) -> String {
    let characters = heading.trim().chars().filter_map(|c| match c {
        ' ' => Some('-'),
        '-' | '_' => Some(c),
        c if c.is_alphanumeric() => c.to_lowercase().next(),
        _ => None,
    });
    characters.collect()
}

#[test]
fn every_link_target_exists() {
    let mut link_count = 0;
    for page in pages() {
        for line in prose_lines(&page) {
            for rest in line.split("](").skip(1) {
                let target = rest.split(')').next().unwrap_or_default();
                if target.contains("://") {
                    continue;
                }
                let (file, heading) = target.split_once('#').unwrap_or((target, ""));
                let target_file = match file {
                    "" => page.clone(),
                    file => page.parent().expect("it is in a directory").join(file),
                };
                let display_path = page.display();
                assert!(target_file.exists(), "{display_path}: there is no {target}");
                let has_heading = || {
                    let lines = prose_lines(&target_file);
                    let mut headings = lines.iter().filter(|line| line.starts_with('#'));
                    headings.any(|line| anchor(line.trim_start_matches('#')) == heading)
                };
                assert!(
                    heading.is_empty() || has_heading(),
                    "{display_path}: {target} has no such heading"
                );
                link_count += 1;
            }
        }
    }
    assert!(link_count > 40, "hardly any link was found: {link_count}");
}

/// Error messages, comments and deployment files send their readers to pages of the manual.
#[test]
fn every_page_that_a_file_names_exists() {
    let other_files = ["docs", ".ci"].map(|directory| files_below(&root().join(directory)));
    let readmes = members().into_iter();
    let readmes = readmes.map(|member| root().join(member).join("README.md"));
    let files = all_rust_files().into_iter().chain(other_files.concat());
    let mut checked_count = 0;
    for file in files.chain(readmes) {
        let text = fs::read_to_string(&file).unwrap_or_default();
        for rest in text.split("docs/").skip(1) {
            let mut words = rest.split(|c: char| !c.is_alphanumeric() && !"/-_.".contains(c));
            let page = words.next().unwrap_or_default().trim_end_matches('.');
            if Path::new(page).extension().is_some_and(|extension| extension == "md") {
                let exists = root().join("docs").join(page).exists();
                assert!(exists, "{}: there is no page {page}", file.display());
                checked_count += 1;
            }
        }
    }
    assert!(checked_count > 20, "hardly any was found: {checked_count}");
}

#[test]
fn every_page_with_rust_samples_is_a_doc_test() {
    let include_files = ["net-quic/src/manual.rs", "twophase/src/extensions/database/manual.rs"];
    let included_pages = include_files
        .map(|include_file| fs::read_to_string(root().join(include_file)).expect(include_file))
        .concat();
    let mut sample_page_count = 0;
    for page in pages() {
        let text = fs::read_to_string(&page).expect("it was found");
        let mut lines = text.lines().map(str::trim);
        if lines.any(|line| line.starts_with("```rust") && !line.contains("ignore")) {
            let name = page.strip_prefix(root()).expect("it is in the repository");
            let name = name.display();
            assert!(included_pages.contains(&format!("../../{name}\"")), "{name}");
            sample_page_count += 1;
        }
    }
    assert!(sample_page_count > 5, "hardly any was found: {sample_page_count}");
}

/// A package contains no other page of the manual, and Cargo would take the README of the whole repository.
#[test]
fn every_package_has_a_readme_of_its_own_without_links_to_other_files() {
    for member in members() {
        let directory = root().join(&member);
        let text = fs::read_to_string(directory.join("Cargo.toml")).expect(&member);
        let manifest: toml::Table = text.parse().expect(&member);
        if manifest["package"].get("publish") == Some(&false.into()) {
            continue;
        }
        let readme = manifest["package"].get("readme");
        let readme = readme.and_then(toml::Value::as_str);
        assert_eq!(readme, Some("README.md"), "of {member}");
        for line in prose_lines(&directory.join("README.md")) {
            let mut targets = line.split("](").skip(1);
            assert!(targets.all(|target| target.starts_with("https://")), "{member}: {line}");
        }
    }
}

/// The citation key at the start of `rest`, the text after a bracket: author names and a year, as
/// in `[Lamport01 §2]`.
fn citation_key(rest: &str) -> Option<&str> {
    let key = rest.split(|c: char| !c.is_ascii_alphanumeric()).next()?;
    let author_names = key.trim_end_matches(|c: char| c.is_ascii_digit());
    let is_name = author_names.len() > 1
        && author_names.starts_with(|c: char| c.is_ascii_uppercase())
        && author_names.chars().all(|c| c.is_ascii_alphabetic());
    (is_name && key.len() == author_names.len() + 2).then_some(key)
}

#[test]
fn every_paper_that_comments_cite_is_listed() {
    let paper_list = fs::read_to_string(root().join("docs/papers.md")).expect("it is there");
    let mut citation_count = 0;
    for file in all_rust_files() {
        let text = fs::read_to_string(&file).expect("it was found");
        let comments = text.lines().filter(|line| line.trim_start().starts_with("//"));
        for key in comments.flat_map(|line| line.split('[').skip(1).filter_map(citation_key)) {
            let display_path = file.display();
            assert!(paper_list.contains(&format!("| [{key}] |")), "{display_path}: {key}");
            citation_count += 1;
        }
    }
    assert!(citation_count > 100, "hardly any was found: {citation_count}");
}

/// The output of `cargo bench` does not explain what each benchmark measures.
#[test]
fn the_manual_explains_every_group_of_benchmarks() {
    let page = fs::read_to_string(root().join("docs/measuring.md")).expect("it is there");
    let benches = fs::read_dir(root().join("bench/programs/src")).expect("it is there");
    let files = benches.flatten().map(|entry| entry.path());
    let mut group_count = 0;
    for file in files.filter(|path| path.is_file()) {
        let text = fs::read_to_string(&file).expect("it was found");
        for rest in text.split("benchmark_group(").skip(1) {
            let name = rest.split('"').nth(1).expect("it has a name");
            let group = name.split('/').next().unwrap_or_default();
            assert!(page.contains(&format!("| `{group}/")), "{group}");
            group_count += 1;
        }
    }
    assert!(group_count > 7, "hardly any was found: {group_count}");
}

/// Operators see the names in metrics and logs.
#[test]
fn the_manual_explains_every_event_of_connections() {
    let page = fs::read_to_string(root().join("docs/reference/metrics.md")).expect("it is there");
    let (_, table) = page.split_once("\n## Connection events\n").expect("a section");
    let is_event = |name: &&str| !name.starts_with("sent_") && !name.starts_with("received_");
    for name in Counter::ALL.iter().map(|c| c.name()).filter(is_event) {
        assert!(table.contains(&format!("`{name}`")), "{name}");
    }
}

/// The option is not in POSIX, and takes different arguments in GNU and BSD `sed`.
#[test]
fn no_page_edits_files_in_place_with_sed() {
    for page in pages() {
        let text = fs::read_to_string(&page).expect("it was found");
        assert!(!text.contains("sed -i "), "{}", page.display());
    }
}
