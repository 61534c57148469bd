//! Sets `cfg(precompiles)` unless the profile optimises the programs themselves, as `release` and
//! `bench` do. There, `compiled` would spend a minute on instances that no program links.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rustc-check-cfg=cfg(precompiles)");
    if std::env::var("OPT_LEVEL").expect("cargo sets it") != "3" {
        println!("cargo::rustc-cfg=precompiles");
    }
}
