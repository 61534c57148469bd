//! `cargo xtask playground`: writes a page in which the algorithms run.
//!
//! The program is a separate workspace in `xtask/playground`. It is compiled to WebAssembly and put into the
//! page compressed: the page is one file, opened from disk, and makes no requests to any server.

use crate::{
    cluster::{create_dir, root_dir, target_dir},
    exit_status::{DONE, refusal, refused},
    flags::PlaygroundFlags,
};
use anyhow::Context as _;
use base64::{Engine as _, prelude::BASE64_STANDARD};
use flate2::{Compression, write::GzEncoder};
use serde::Serialize;
use std::{
    env, fs,
    io::Write as _,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

/// The compilation target.
const WASM_TARGET: &str = "wasm32-unknown-unknown";

/// The page's scripts, in the order of their dependencies.
const SCRIPTS: [&str; 8] = [
    "engine.js",
    "recording.js",
    "cluster.js",
    "diagram.js",
    "actions.js",
    "sharing.js",
    "bugs.js",
    "main.js",
];

/// The initial view of a page.
#[derive(Clone, Serialize, Debug)]
#[serde(untagged)]
pub(crate) enum InitialView {
    /// The first story.
    Usual,
    /// A scenario, on each of its algorithms.
    Scenario { name: String, title: String, algorithms: Vec<String>, text: String },
    /// A seed of the simulator, with the settings of its run.
    Seed {
        algorithm: String,
        #[serde(rename = "words")]
        arguments: String,
    },
}

/// Runs `playground`.
pub(crate) fn run(flags: &PlaygroundFlags) -> anyhow::Result<u8> {
    let default_path = || target_dir().join("playground.html");
    let file = flags.file.clone().unwrap_or_else(default_path);
    write(&file, &InitialView::Usual)?;
    Ok(DONE)
}

/// Writes a page, and prints its path.
pub(crate) fn write(file: &Path, initial_view: &InitialView) -> anyhow::Result<()> {
    let page = render_page(&root_dir(), initial_view)?;
    let write_error_message = || format!("cannot write {}", file.display());
    if let Some(directory) = file.parent() {
        fs::create_dir_all(directory).with_context(write_error_message).map_err(refused)?;
    }
    bench::report::write(file, &page).map_err(refused)?;
    let absolute_path = fs::canonicalize(file).unwrap_or_else(|_| file.to_owned());
    crate::output::eshowln!(
        "wrote {} ({:.2} MB): open it in a browser",
        absolute_path.display(),
        page.len() as f64 / 1e6
    );
    Ok(())
}

/// The page as one text.
fn render_page(root: &Path, initial_view: &InitialView) -> anyhow::Result<String> {
    let directory = root.join("xtask/playground/page");
    let read_part = |name: &str| {
        let file = directory.join(name);
        let text = fs::read_to_string(&file);
        text.with_context(|| format!("cannot read {}", file.display())).map_err(refused)
    };
    let scripts: Vec<String> = SCRIPTS.into_iter().map(read_part).collect::<Result<_, _>>()?;
    let scenarios = crate::scenario::stories(root)?;
    let program = fs::read(build_wasm(root)?).map_err(refused)?;
    let parts = [
        ("/*style*/", read_part("style.css")?),
        ("/*stories*/", embeddable_json(&scenarios)?),
        ("/*start*/", embeddable_json(initial_view)?),
        ("/*program*/", BASE64_STANDARD.encode(gzip(&program)?)),
        ("/*script*/", scripts.concat()),
    ];
    Ok(assemble(&read_part("index.html")?, &parts))
}

/// Replaces the placeholder of each part, in the order in which they appear.
fn assemble(template: &str, parts: &[(&str, String)]) -> String {
    let mut page = String::new();
    let mut rest = template;
    for (placeholder, part) in parts {
        // Inserted text is not searched again: it may contain the placeholders of other parts.
        if let Some((before, after)) = rest.split_once(placeholder) {
            page.push_str(before);
            page.push_str(part);
            rest = after;
        }
    }
    page.push_str(rest);
    page
}

/// JSON that is safe to embed in a page: it cannot close the enclosing element.
fn embeddable_json(value: &impl Serialize) -> anyhow::Result<String> {
    Ok(serde_json::to_string(value)?.replace('<', "\\u003c"))
}

fn gzip(program: &[u8]) -> anyhow::Result<Vec<u8>> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::best());
    encoder.write_all(program)?;
    Ok(encoder.finish()?)
}

/// Compiles the algorithms for the browser.
fn build_wasm(root: &Path) -> anyhow::Result<PathBuf> {
    if !has_wasm_target() {
        return Err(refusal(format!(
            "this Rust toolchain has no WebAssembly target; run `rustup target add {WASM_TARGET}`"
        )));
    }
    let directory = target_dir().join("playground");
    create_dir(&directory)?;
    let mut cargo = Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    cargo
        .args(["build", "--release", "--locked", "--target", WASM_TARGET])
        .arg("--manifest-path")
        .arg(root.join("xtask/playground/Cargo.toml"))
        .arg("--target-dir")
        .arg(&directory)
        .stdout(Stdio::null());
    // Variables that make the workspace build faster would double the size of the page.
    for setting in ["LTO", "CODEGEN_UNITS", "DEBUG", "OPT_LEVEL"] {
        cargo.env_remove(format!("CARGO_PROFILE_RELEASE_{setting}"));
    }
    // The user's flags, such as `-C target-cpu=native`, are for this machine. An empty value of this
    // variable overrides all other sources of flags.
    cargo.env("CARGO_ENCODED_RUSTFLAGS", "");
    let status = cargo.status().context("cannot start cargo").map_err(refused)?;
    if !status.success() {
        return Err(refusal(
            "the algorithms cannot be compiled for the browser; see cargo's errors above",
        ));
    }
    Ok(directory.join(WASM_TARGET).join("release/playground.wasm"))
}

/// Whether the toolchain has the standard library for WebAssembly.
fn has_wasm_target() -> bool {
    let rustc = env::var_os("RUSTC").unwrap_or_else(|| "rustc".into());
    let result =
        Command::new(rustc).args(["--print", "target-libdir", "--target", WASM_TARGET]).output();
    result.is_ok_and(|output| {
        let directory = String::from_utf8_lossy(&output.stdout).trim().to_owned();
        output.status.success() && Path::new(&directory).is_dir()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_replace_their_placeholders_and_close_no_element() {
        let template = "<style>/*style*/</style><script>/*start*/</script>";
        let initial_view = InitialView::Scenario {
            name: "x".to_owned(),
            title: "</script>/*start*/".to_owned(),
            algorithms: vec!["raft".to_owned()],
            text: String::new(),
        };
        let initial_view_json = embeddable_json(&initial_view).expect("it is plain");
        let parts =
            [("/*style*/", "/*start*/".to_owned()), ("/*start*/", initial_view_json.clone())];
        let page = assemble(template, &parts);
        assert_eq!(page.matches("</script>").count(), 1);
        assert!(page.starts_with("<style>/*start*/</style><script>{"), "{page}");
    }
}
