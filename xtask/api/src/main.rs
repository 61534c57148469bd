//! Compares the public API, as rustdoc describes it, with the checked-in listings.

mod library;
mod listing;
mod names;

use anyhow::{Context as _, Result, bail, ensure};
use library::Library;
use listing::Listing;
use names::Names;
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
    ensure!(
        !libraries.is_empty(),
        "{rustdoc_directory} has no rustdoc JSON"
    );
    let mut listings = read_all(listing_directory, "txt", |path| {
        Listing::parse(&fs::read_to_string(path)?)
    })?;
    for name in libraries.keys() {
        listings.entry(name.clone()).or_default();
    }

    let types = || libraries.values().flat_map(Library::types);
    let released_lines = listings.values().flat_map(|listing| &listing.released);
    let names = Names::new(
        types(),
        &released_lines.flat_map(|line| names::paths(line)).collect(),
    );
    let (mut broken_count, mut unrecorded_count) = (0, 0);
    for (name, listing) in &mut listings {
        // A crate that is gone has lost all its items.
        let current_lines = libraries
            .get(name)
            .map(|library| library.lines(&names))
            .unwrap_or_default();
        for line in listing.released.difference(&current_lines) {
            println!("removed or changed: {line}");
            broken_count += 1;
        }
        let added = &current_lines - &listing.released;
        for line in added.symmetric_difference(&listing.added) {
            if mode == Mode::Check {
                println!("differs from {name}.txt: {line}");
            }
            unrecorded_count += 1;
        }
        listing.added = added;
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
        let names = Names::new(types(), &BTreeSet::new());
        for (name, library) in &libraries {
            let released = library.lines(&names);
            listings.insert(
                name.clone(),
                Listing {
                    released,
                    ..Listing::default()
                },
            );
        }
    }
    if mode != Mode::Check {
        for (name, listing) in &listings {
            let path = Path::new(listing_directory)
                .join(name)
                .with_extension("txt");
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
    read: impl Fn(&Path) -> Result<T>,
) -> Result<BTreeMap<String, T>> {
    let mut contents = BTreeMap::new();
    for entry in fs::read_dir(directory).with_context(|| format!("cannot list {directory}"))? {
        let path: PathBuf = entry?.path();
        if path.extension().is_some_and(|actual| actual == extension)
            && let Some(name) = path.file_stem()
        {
            let content = read(&path).with_context(|| format!("cannot read {}", path.display()))?;
            contents.insert(name.to_string_lossy().into_owned(), content);
        }
    }
    Ok(contents)
}
