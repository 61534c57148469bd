//! The program that the operator tests run: `xtask`, or the `consensus-node` binary whose path is
//! in the environment variable `CONSENSUS_NODE`.

use std::{env, fs, sync::LazyLock};

/// The absolute path of the program.
pub(crate) fn program() -> &'static str {
    static PATH: LazyLock<String> = LazyLock::new(|| match env::var_os("CONSENSUS_NODE") {
        Some(path) => {
            let path = fs::canonicalize(path).expect("CONSENSUS_NODE is the path of a program");
            path.to_str().expect("the path is UTF-8").to_owned()
        }
        None => env!("CARGO_BIN_EXE_xtask").to_owned(),
    });
    &PATH
}
