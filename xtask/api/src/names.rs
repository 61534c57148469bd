//! One stable name for each type and trait.
//!
//! Rustdoc names a type of another crate by its defining module, even a private module. Without
//! stable names, moving or re-exporting a type would change every signature that mentions the type.

use std::collections::{BTreeMap, BTreeSet};

/// The paths of one type or trait.
#[derive(Default)]
pub(crate) struct TypePaths {
    pub(crate) definition: Option<String>,
    pub(crate) public: BTreeSet<String>,
}

pub(crate) struct StableNames(BTreeMap<String, String>);

impl StableNames {
    /// Names each type by its shortest released path, or else by its shortest path.
    pub(crate) fn new(
        types: impl Iterator<Item = TypePaths>,
        released_paths: &BTreeSet<&str>,
    ) -> Self {
        let mut stable_name_by_path = BTreeMap::new();
        for TypePaths { definition, public } in types {
            let rank = |path: &&String| (!released_paths.contains(path.as_str()), path.len());
            if let Some(stable_name) = public.iter().min_by_key(rank) {
                stable_name_by_path.extend(
                    public
                        .iter()
                        .chain(&definition)
                        .map(|path| (path.clone(), stable_name.clone())),
                );
            }
        }
        Self(stable_name_by_path)
    }

    /// Replaces every path of a type, or of a member of a type, by its stable form.
    pub(crate) fn normalize(&self, line: &str) -> String {
        let pieces = line.split_inclusive(ends_path);
        pieces
            .map(|piece| {
                let path = paths(piece).next().unwrap_or_default();
                let mut prefix_ends =
                    path.match_indices("::").map(|(end, _)| end).chain([path.len()]);
                prefix_ends
                    .find_map(|end| Some(format!("{}{}", self.0.get(&path[..end])?, &piece[end..])))
                    .unwrap_or_else(|| piece.to_owned())
            })
            .collect()
    }
}

/// Splits a line into paths and other words.
pub(crate) fn paths(line: &str) -> impl Iterator<Item = &str> {
    line.split(ends_path).map(|word| word.trim_end_matches(':'))
}

fn ends_path(character: char) -> bool {
    !(character.is_alphanumeric() || matches!(character, '_' | ':'))
}
