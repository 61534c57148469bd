//! Releases a small crate, changes it, and checks the verdict.

use std::{fs, path::Path, process::Command};

const RELEASED_SOURCE: &str = "
    mod inner { #[derive(Clone)] pub struct Run { pub rate: u8 } impl Run { pub fn start(count: u8) {} } }
    pub mod report { pub use crate::inner::Run; }
    pub mod model { pub struct Run(u16); }
    pub enum Verdict { Valid }
    #[non_exhaustive] pub enum Error { Io }
    pub trait Store { fn get(); }
    pub fn print(run: report::Run) {}
    #[doc(hidden)] pub fn plant() {}
";

fn listing_tool_passes(mode: &str, source: &str, directory: &Path) -> bool {
    let file = directory.join("sample.rs");
    fs::write(&file, source).unwrap();
    let mut rustdoc = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/rustdoc-json"));
    assert!(rustdoc.arg(file).arg("-o").arg(directory).status().unwrap().success());
    let mut tool = Command::new(env!("CARGO_BIN_EXE_api-listing"));
    tool.arg(mode).args([directory, directory]).output().unwrap().status.success()
}

fn assert_verdicts_for_each_change(
    test_name: &str,
    changes: &[(&str, &str)],
    expected_verdicts: &[(&str, bool)],
) {
    let directory = Path::new(env!("CARGO_TARGET_TMPDIR")).join(test_name);
    for (old, new) in changes {
        assert!(RELEASED_SOURCE.contains(old));
        let _ = fs::remove_dir_all(&directory);
        fs::create_dir_all(&directory).unwrap();
        assert!(listing_tool_passes("release", RELEASED_SOURCE, &directory));
        let changed_source = RELEASED_SOURCE.replace(old, new);
        for &(mode, should_pass) in expected_verdicts {
            assert_eq!(
                listing_tool_passes(mode, &changed_source, &directory),
                should_pass,
                "{mode}: {new}"
            );
        }
    }
}

#[test]
fn a_break_fails_and_cannot_be_recorded() {
    let changes = [
        ("pub fn print", "fn print"),
        ("run: report::Run", "run: model::Run"),
        ("pub rate: u8", "pub rate: u8, hidden: u8"),
        ("pub rate: u8", "pub rate: u8, pub cost: u8"),
        ("pub fn plant", "fn plant"),
        ("Valid", "Valid, Unknown"),
        ("fn get();", "fn get(); fn put();"),
        ("#[derive(Clone)]", ""),
        ("u16", "std::rc::Rc<u16>"),
    ];
    assert_verdicts_for_each_change("break", &changes, &[("check", false), ("update", false)]);
}

#[test]
fn an_addition_passes_once_it_is_recorded() {
    let changes = [
        ("Io", "Io, Full"),
        ("fn get();", "fn get(); fn put() {}"),
        ("pub mod report", "pub use inner::Run; pub mod report"),
    ];
    let steps =
        [("check", false), ("update", true), ("check", true), ("release", true), ("check", true)];
    assert_verdicts_for_each_change("addition", &changes, &steps);
}

#[test]
fn moves_deprecations_hiding_and_parameter_names_change_nothing() {
    let changes = [
        ("inner", "compat"),
        ("count", "clients"),
        ("pub mod report", "#[doc(hidden)] pub mod report"),
        ("pub fn print", "#[deprecated] pub fn print"),
    ];
    assert_verdicts_for_each_change("neutral", &changes, &[("check", true)]);
}
