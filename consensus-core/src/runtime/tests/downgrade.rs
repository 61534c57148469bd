//! A service whose work release 0.1.0 would lose.

use super::*;
use crate::{
    Time,
    runtime::start_on,
    service::{Call, CallId, Outbox, Service},
};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

struct DowngradeFlagService {
    forbids_downgrade: bool,
}

impl Service<Toy> for DowngradeFlagService {
    fn forbids_downgrade(&self) -> bool {
        self.forbids_downgrade
    }

    fn call(&mut self, _: Time, _: Call, _: &mut Outbox<Toy>) {}

    fn event(&mut self, _: Time, _: CallId, _: &mut Outbox<Toy>) {}
}

struct DowngradeFlagDisk(Arc<AtomicBool>);

impl Disk for DowngradeFlagDisk {
    fn append(&mut self, _: Append) {}
    fn release(&mut self, _: GroupId, _: Lsn) {}
    fn backlog(&self) -> usize {
        0
    }
    fn forbid_downgrade(&mut self) {
        self.0.store(true, SeqCst);
    }
}

#[tokio::test(start_paused = true)]
async fn the_disk_forbids_downgrade_only_if_the_service_does() {
    for service_forbids_downgrade in [true, false] {
        let parts = crate::runtime::parts::<Toy>(1, &Blocker::default(), &Options::default());
        let mut parts = parts.into_iter().next().expect("one node");
        let is_downgrade_forbidden = Arc::<AtomicBool>::default();
        parts.disk = Box::new(DowngradeFlagDisk(Arc::clone(&is_downgrade_forbidden)));
        let node = start_on(
            parts,
            Box::new(DowngradeFlagService { forbids_downgrade: service_forbids_downgrade }),
            None,
            &Default::default(),
        )
        .expect("starts");
        assert_eq!(is_downgrade_forbidden.load(SeqCst), service_forbids_downgrade);
        drop(node);
    }
}
