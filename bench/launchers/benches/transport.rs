//! The cost of two endpoints with mutual TLS, on loopback.

mod launcher;

fn main() {
    launcher::run("transport");
}
