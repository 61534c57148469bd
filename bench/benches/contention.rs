//! Contention: duelling Paxos proposers, locks that many transactions want, split votes.

mod launcher;

fn main() {
    launcher::compare(&[(launcher::IN_MEMORY, "contention")]);
}
