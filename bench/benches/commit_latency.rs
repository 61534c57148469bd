//! Commit latency, from propose to decided: in message delays, and on this machine.

mod launcher;

fn main() {
    launcher::compare(&[
        (launcher::IN_MEMORY, "virtual_latency"),
        (launcher::WITH_IO, "quic_latency"),
    ]);
}
