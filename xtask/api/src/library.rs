//! Turns rustdoc's description of one crate into the lines of its listing.

use crate::names::{self, StableNames, TypePaths};
use anyhow::Result;
use public_api::{Builder, PublicApi, PublicItem};
use rustdoc_types::{Attribute, Crate, Id, Item, ItemEnum, StructKind, VariantKind};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
};

/// Traits that the compiler implements and stable programs cannot name.
const UNSTABLE_TRAITS: [&str; 4] = ["Freeze", "StructuralPartialEq", "TrivialClone", "UnsafeUnpin"];
/// The automatic traits that are listed. `.ci/semver` checks the others.
const AUTO_TRAITS: [&str; 2] = ["Send", "Sync"];

pub(crate) struct Library {
    rustdoc_crate: Crate,
    api: PublicApi,
}

impl Library {
    pub(crate) fn read(path: &Path) -> Result<Self> {
        let builder = Builder::from_rustdoc_json(path)
            .omit_blanket_impls(true)
            .include_function_parameter_names(false)
            .sorted(false);
        Ok(Self { rustdoc_crate: serde_json::from_slice(&fs::read(path)?)?, api: builder.build()? })
    }

    pub(crate) fn types(&self) -> Vec<TypePaths> {
        let mut types = BTreeMap::<Id, TypePaths>::new();
        for (public_item, item) in self.items().filter(|(_, item)| is_type(item)) {
            let paths = types.entry(item.id).or_default();
            let summary = self.rustdoc_crate.paths.get(&item.id);
            paths.definition = summary.map(|summary| summary.path.join("::"));
            paths.public.insert(declared_path(public_item));
        }
        types.into_values().collect()
    }

    pub(crate) fn lines(&self, stable_names: &StableNames) -> BTreeSet<String> {
        let mut lines = BTreeSet::new();
        for (public_item, item) in self.items() {
            let line = stable_names.normalize(&public_item.to_string());
            lines.insert(match &item.inner {
                ItemEnum::Impl(block) if block.is_synthetic => sort_bounds(&line),
                _ => line,
            });
            let path = declared_path(public_item);
            let stable_name = stable_names.normalize(&path);
            if is_type(item) && stable_name != path {
                lines.insert(format!("pub use {stable_name} as {path}"));
            }
            if let Some(members) = self.mandatory_members(item) {
                let members = members.iter().filter_map(|id| self.item(id)?.name.as_deref());
                let members = Vec::from_iter(BTreeSet::from_iter(members)).join(", ");
                lines.insert(format!("exhaustive {stable_name} {{{members}}}"));
            }
        }
        lines
    }

    /// Counts the modules, types, traits, functions and constants that are not deprecated.
    pub(crate) fn current_item_count(&self) -> usize {
        let items = self.items().map(|(_, item)| item).filter(|item| {
            let is_counted = is_type(item)
                || matches!(
                    item.inner,
                    ItemEnum::Module(_)
                        | ItemEnum::Function(_)
                        | ItemEnum::Constant { .. }
                        | ItemEnum::AssocConst { .. }
                );
            is_counted && item.deprecation.is_none()
        });
        BTreeSet::from_iter(items.map(|item| item.id)).len()
    }

    fn item(&self, id: &Id) -> Option<&Item> {
        self.rustdoc_crate.index.get(id)
    }

    fn items(&self) -> impl Iterator<Item = (&PublicItem, &Item)> {
        let items = self
            .api
            .items()
            .filter_map(|public_item| Some((public_item, self.item(&public_item.id())?)));
        items.filter(|(public_item, item)| match &item.inner {
            ItemEnum::Impl(block) => match &block.trait_ {
                // The bounds of an inherent block are part of its methods' signatures.
                None => !block.generics.params.is_empty(),
                Some(trait_path) if block.is_synthetic => !block.is_negative && AUTO_TRAITS.contains(&trait_path.path.as_str()),
                Some(trait_path) => !UNSTABLE_TRAITS.contains(&trait_path.path.as_str()),
            },
            // The trait fixes these signatures, and callers cannot tell an override from a default.
            ItemEnum::Function(_) | ItemEnum::AssocConst { .. } => {
                let parent = public_item.parent_id().and_then(|id| self.item(&id));
                !parent.is_some_and(|parent| matches!(&parent.inner, ItemEnum::Impl(block) if block.trait_.is_some()))
            }
            _ => true,
        })
    }

    /// Returns the members that a literal, a `match` or an implementation must name. They are listed
    /// on one line, because one more of them breaks programs just as a removal does.
    fn mandatory_members(&self, item: &Item) -> Option<Vec<Id>> {
        if item.attrs.contains(&Attribute::NonExhaustive) {
            return None;
        }
        match &item.inner {
            ItemEnum::Enum(definition) => Some(definition.variants.clone()),
            ItemEnum::Struct(definition) => match &definition.kind {
                StructKind::Unit => Some(Vec::new()),
                StructKind::Plain { fields, has_stripped_fields: false } => Some(fields.clone()),
                _ => None,
            },
            ItemEnum::Variant(variant) => match &variant.kind {
                VariantKind::Plain => Some(Vec::new()),
                VariantKind::Struct { fields, .. } => Some(fields.clone()),
                VariantKind::Tuple(_) => None,
            },
            ItemEnum::Trait(definition) => {
                let members = definition.items.iter().copied();
                Some(members.filter(|id| self.item(id).is_some_and(is_required)).collect())
            }
            _ => None,
        }
    }
}

/// The compiler lists the bounds of an automatic trait in the order of the private fields.
fn sort_bounds(line: &str) -> String {
    let Some((head, bounds)) = line.split_once(" where ") else {
        return line.to_owned();
    };
    let bounds = Vec::from_iter(BTreeSet::from_iter(bounds.split(", ")));
    format!("{head} where {}", bounds.join(", "))
}

fn is_type(item: &Item) -> bool {
    matches!(
        item.inner,
        ItemEnum::Struct(_) | ItemEnum::Enum(_) | ItemEnum::Trait(_) | ItemEnum::TypeAlias(_)
    )
}

fn is_required(trait_member: &Item) -> bool {
    match &trait_member.inner {
        ItemEnum::Function(function) => !function.has_body,
        ItemEnum::AssocConst { value, .. } => value.is_none(),
        _ => true,
    }
}

fn declared_path(item: &PublicItem) -> String {
    let line = item.to_string();
    let path = names::paths(&line).find(|word| word.contains("::"));
    path.unwrap_or_default().to_owned()
}
