//! Sets `cfg(shares_generics)` if dependent crates can link this crate's instances of generic
//! functions. Otherwise `compiled` would spend a minute on instances that no program uses.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rustc-check-cfg=cfg(shares_generics)");
    let level = std::env::var("OPT_LEVEL").expect("cargo sets it");
    if !matches!(level.as_str(), "2" | "3") {
        println!("cargo::rustc-cfg=shares_generics");
    }
}
