//! Paths that differ only in their percent-encoding name one key.
//!
//! New keys are stored in a canonical spelling. Release 0.1.2 stored each path as it was sent, and
//! those keys keep their spelling. A query finds it, and a command names it exactly, so that old
//! and new nodes apply the log alike.

use super::Store;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};

/// Everything but the unreserved characters of RFC 3986.
const ENCODED_CHARACTERS: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// `%2F` stays distinct from the `/` that separates segments.
pub(super) fn canonical(path: &str) -> String {
    let segments = path.split('/').map(|segment| {
        let bytes: Vec<u8> = percent_decode_str(segment).collect();
        percent_encode(&bytes, ENCODED_CHARACTERS).to_string()
    });
    segments.collect::<Vec<_>>().join("/")
}

/// The entry of [`Store::old_spellings`] for a stored key, unless that is canonical.
fn index_entry(key: &str) -> Option<(String, String)> {
    let canonical = canonical(key);
    (canonical != key).then(|| (canonical, key.to_owned()))
}

impl Store {
    /// The key under which the value of `path` is stored, or is to be stored.
    pub(super) fn resolve(&self, path: String) -> String {
        // If several spellings were stored, each keeps its own value until it is deleted.
        if self.entries.contains_key(&path) {
            return path;
        }
        let key = canonical(&path);
        let build_index = || self.entries.keys().filter_map(|key| index_entry(key)).collect();
        let index = self.old_spellings.get_or_init(build_index);
        match index.range((key.clone(), String::new())..).next() {
            Some((canonical_key, old_spelling))
                if *canonical_key == key && !self.entries.contains_key(&key) =>
            {
                old_spelling.clone()
            }
            _ => key,
        }
    }

    /// Updates the index, if it has been built, for a key that is written or deleted.
    pub(super) fn update_spelling_index(&mut self, key: &str, exists: bool) {
        if let Some(index) = self.old_spellings.get_mut()
            && let Some(entry) = index_entry(key)
        {
            match exists {
                true => index.insert(entry),
                false => index.remove(&entry),
            };
        }
    }
}
