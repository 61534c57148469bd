//! Contention: duelling Paxos proposers, contended locks and split votes.

mod launcher;

fn main() {
    launcher::compare(&["contention"]);
}
