//! Durable appends: the write-ahead log, the bare disk under it, and no disk at all.

mod launcher;

fn main() {
    launcher::run("storage");
}
