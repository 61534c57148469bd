//! Passes the name of the Cargo profile and the compiler's version to the crate, for reports.
//! Sets `cfg(precompiles)` as `consensus-node-core` does, for `ready_made`.

use std::{env, path::PathBuf, process::Command};

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rustc-check-cfg=cfg(precompiles)");
    if env::var("OPT_LEVEL").expect("cargo sets it") != "3" {
        println!("cargo::rustc-cfg=precompiles");
    }
    // Cargo has no variable for it, but the profile names the directory: `…/PROFILE/build/…`.
    let out_dir = PathBuf::from(env::var_os("OUT_DIR").expect("cargo sets it"));
    let path_components: Vec<_> = out_dir.iter().map(|name| name.to_string_lossy()).collect();
    let build_index = path_components.iter().rposition(|name| name == "build");
    let profile = build_index.and_then(|index| path_components.get(index.checked_sub(1)?));
    let profile = profile.map_or("unknown", |name| name);
    println!("cargo::rustc-env=BUILD_PROFILE={profile}");
    let rustc = env::var_os("RUSTC").expect("cargo sets it");
    let output = Command::new(rustc).arg("--version").output();
    let version = output.ok().filter(|output| output.status.success());
    let version = version.map(|output| String::from_utf8_lossy(&output.stdout).trim().to_owned());
    let version = version.as_deref().unwrap_or("unknown");
    println!("cargo::rustc-env=BUILD_RUSTC={version}");
}
