//! Runs the scenarios in a protocol crate's `testdata` directory as tests, and checks that they
//! detect planted bugs.

use super::{ScenarioError, Transcript, Words, golden, play_with};
use crate::Algorithm;
use alloc::{format, string::String};
use core::{fmt, marker::PhantomData};
use std::{
    fs,
    panic::{AssertUnwindSafe, catch_unwind},
    path::{Path, PathBuf},
    println,
};

/// Sets an option from its name and value in a scenario.
type SetOption<O> = fn(&mut O, &str, &str) -> Result<(), String>;

/// One crate's scenarios, using the steps of contract `W`. Setting `UPDATE_EXPECT=1` rewrites the
/// transcripts; review the diff like code.
pub struct Corpus<A: Algorithm, W> {
    directory: PathBuf,
    set_option: SetOption<A::Options>,
    words: PhantomData<W>,
}

impl<A: Algorithm, W> fmt::Debug for Corpus<A, W> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Corpus").field("directory", &self.directory).finish_non_exhaustive()
    }
}

impl<A: Algorithm, W: Words<A>> Corpus<A, W> {
    /// `crate_root` is the crate's `CARGO_MANIFEST_DIR`. `set_option` parses the options of a `nodes`
    /// step.
    #[must_use]
    pub fn new(crate_root: &str, set_option: SetOption<A::Options>) -> Self {
        Self { directory: Path::new(crate_root).join("testdata"), set_option, words: PhantomData }
    }

    fn scenario_path(&self, name: &str) -> PathBuf {
        self.directory.join(name).with_extension("txt")
    }

    /// Runs the scenario `name`, and compares its transcript with the one in its file.
    ///
    /// # Panics
    /// If the transcript differs or the scenario fails.
    #[allow(clippy::must_use_candidate, reason = "most tests want no more than that it passes")]
    pub fn check(&self, name: &str) -> Transcript {
        let should_update = std::env::var_os("UPDATE_EXPECT").is_some();
        let play = |text: &str| play_with::<A, W>(text, &self.set_option);
        golden(&self.scenario_path(name), should_update, play)
            .unwrap_or_else(|error| panic!("{error}"))
    }

    /// Checks that the scenario `name` detects the planted `bug` by failing.
    ///
    /// # Panics
    /// If the scenario passes despite the bug, or cannot be read.
    pub fn catches(&self, name: &str, bug: &dyn fmt::Debug, plant: impl Fn(&mut A::Options)) {
        const PLANT_BUG_OPTION: &str = "planted";
        let file = self.scenario_path(name);
        let text =
            fs::read_to_string(&file).unwrap_or_else(|error| panic!("{}: {error}", file.display()));
        let add_plant_option = |line: &str| match line.starts_with("nodes ") {
            true => format!("{line} {PLANT_BUG_OPTION}\n"),
            false => format!("{line}\n"),
        };
        let text: String = text.lines().map(add_plant_option).collect();
        let configure = |options: &mut A::Options, name: &str, value: &str| {
            if name == PLANT_BUG_OPTION {
                plant(options);
                return Ok(());
            }
            (self.set_option)(options, name, value)
        };
        let play = || -> Result<Transcript, ScenarioError> { play_with::<A, W>(&text, &configure) };
        match catch_unwind(AssertUnwindSafe(play)) {
            Ok(Ok(_)) => panic!("{name} does not notice {bug:?}"),
            Ok(Err(error)) => println!("{bug:?}: {error}"),
            Err(_) => println!("{bug:?}: {name} ends at an assertion"),
        }
    }
}

/// Defines one test per scenario of a [`Corpus`], named after its file.
///
/// With the calling crate's feature `faults`, `name[Bug]` also checks that the scenario fails when
/// `Bug`, a variant of the type after `catching`, is planted in the option `fault`.
#[macro_export]
macro_rules! scenario_tests {
    ($corpus:expr, catching $bugs:ty => $($name:ident $([$($bug:ident),+])?)*) => {
        $(#[test]
        fn $name() {
            $corpus.check(stringify!($name));
            $(#[cfg(feature = "faults")]
            for bug in [$(<$bugs>::$bug),+] {
                $corpus.catches(stringify!($name), &bug, |options| options.fault = Some(bug));
            })?
        })*
    };
    ($corpus:expr => $($name:ident)*) => {
        $(#[test]
        fn $name() {
            $corpus.check(stringify!($name));
        })*
    };
}
