//! Compares the public API, as rustdoc describes it, with the checked-in listings.

mod library;
mod listing;
mod names;

use anyhow::{Context as _, Result, bail, ensure};
use library::Library;
use listing::Listing;
use names::StableNames;
use std::{
    collections::{BTreeMap, BTreeSet},
    env, fs,
    path::{Path, PathBuf},
};

#[derive(Clone, Copy, PartialEq)]
enum Mode {
    Check,
    /// Records additions.
    Update,
    /// Marks every item as released.
    Release,
}

fn main() -> Result<()> {
    let arguments: Vec<_> = env::args().skip(1).collect();
    let [mode, rustdoc_directory, listing_directory] = &arguments[..] else {
        bail!("usage: api-listing check|update|release RUSTDOC_DIRECTORY LISTING_DIRECTORY");
    };
    let mode = match mode.as_str() {
        "check" => Mode::Check,
        "update" => Mode::Update,
        "release" => Mode::Release,
        _ => bail!("unknown mode `{mode}`: use check, update or release"),
    };
    let libraries = read_all(rustdoc_directory, "json", Library::read)?;
    ensure!(!libraries.is_empty(), "{rustdoc_directory} has no rustdoc JSON");
    let mut listings =
        read_all(listing_directory, "txt", |path| Listing::parse(&fs::read_to_string(path)?))?;
    for crate_name in libraries.keys() {
        listings.entry(crate_name.clone()).or_default();
    }

    let types = || libraries.values().flat_map(Library::types);
    let released_lines = listings.values().flat_map(|listing| &listing.released);
    let stable_names =
        StableNames::new(types(), &released_lines.flat_map(|line| names::paths(line)).collect());
    let (mut broken_count, mut unrecorded_count) = (0, 0);
    for (crate_name, listing) in &mut listings {
        // A crate that is gone has lost all its items.
        let current_lines = libraries
            .get(crate_name)
            .map(|library| library.lines(&stable_names))
            .unwrap_or_default();
        for line in listing.released.difference(&current_lines) {
            println!("removed or changed: {line}");
            broken_count += 1;
        }
        let unreleased_lines = &current_lines - &listing.released;
        for line in unreleased_lines.symmetric_difference(&listing.unreleased_lines) {
            if mode == Mode::Check {
                println!("differs from {crate_name}.txt: {line}");
            }
            unrecorded_count += 1;
        }
        listing.unreleased_lines = unreleased_lines;
    }
    ensure!(
        broken_count == 0,
        "the released API has changed: restore the items above, as deprecated converters in `compat` if they no longer fit"
    );
    ensure!(
        mode != Mode::Check || unrecorded_count == 0,
        "the listing is out of date: make new items private, or record them with `.ci/api update`"
    );

    if mode == Mode::Release {
        // From now on every path is a released path, so none is preferred.
        let stable_names = StableNames::new(types(), &BTreeSet::new());
        for (crate_name, library) in &libraries {
            let released = library.lines(&stable_names);
            listings.insert(crate_name.clone(), Listing { released, ..Listing::default() });
        }
    }
    if mode != Mode::Check {
        for (crate_name, listing) in &listings {
            let path = Path::new(listing_directory).join(crate_name).with_extension("txt");
            fs::write(&path, listing.to_string())
                .with_context(|| format!("cannot write {}", path.display()))?;
        }
    }
    let item_count: usize = libraries.values().map(Library::current_item_count).sum();
    println!("the released API is intact; {item_count} public items are not deprecated");
    Ok(())
}

/// Reads the files of a directory that have an extension, by crate name.
fn read_all<T>(
    directory: &str,
    extension: &str,
    read_file: impl Fn(&Path) -> Result<T>,
) -> Result<BTreeMap<String, T>> {
    let mut contents = BTreeMap::new();
    for entry in fs::read_dir(directory).with_context(|| format!("cannot list {directory}"))? {
        let path: PathBuf = entry?.path();
        if path.extension().is_some_and(|actual| actual == extension)
            && let Some(crate_name) = path.file_stem()
        {
            let content =
                read_file(&path).with_context(|| format!("cannot read {}", path.display()))?;
            contents.insert(crate_name.to_string_lossy().into_owned(), content);
        }
    }
    Ok(contents)
}
