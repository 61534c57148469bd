//! Commands decided per second: the protocol alone, and with the tokio runtime around it.

mod launcher;

fn main() {
    launcher::compare(&["throughput"]);
}
