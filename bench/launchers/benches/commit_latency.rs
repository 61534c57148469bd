//! Commit latency, from propose to decided: in message delays, and on this machine.

mod launcher;

fn main() {
    launcher::compare(&["virtual_latency", "quic_latency"]);
}
