use super::{Evidence::*, Relation::*, *};

impl Lineage {
    fn first() -> Self {
        Self::new(Start { boot: Boot(1), nonce: 0, position: 0 })
    }

    fn write(&self, record_count: u64) -> Self {
        Self { position: self.position + record_count, ..self.clone() }
    }

    fn restart(&self, nonce: u64) -> Self {
        let (boot, position) = (Boot(self.current_start.boot.0 + 1), self.position);
        self.followed_by(Start { boot, nonce, position })
    }
}

#[test]
fn no_sequence_of_restarts_looks_like_a_copy() {
    let (mut stored_lineage, mut witnessed_lineages, mut position) =
        (Lineage::first(), Vec::new(), 0);
    for boot in 2..4 * STARTS_MAX as u32 {
        let start = Start { boot: Boot(boot), nonce: boot.into(), position };
        let running_lineage = stored_lineage.followed_by(start).write((boot % 3).into());
        for earlier_lineage in &witnessed_lineages {
            assert_eq!(
                running_lineage.relation_to(earlier_lineage),
                Successor,
                "{earlier_lineage:?}"
            );
        }
        assert_eq!(running_lineage.relation_to(&running_lineage.write(1)), Same);
        assert!(running_lineage.starts().count() <= STARTS_MAX);
        position = running_lineage.position;
        // Some starts find the disk full, and once the operator deletes the file.
        match boot {
            100 => stored_lineage = Lineage::new(start),
            _ if boot % 5 < 2 => {}
            _ => stored_lineage = running_lineage.clone(),
        }
        witnessed_lineages.push(running_lineage);
    }
}

#[test]
fn a_copy_cannot_hide_behind_further_writes_and_starts() {
    let copy_point = Lineage::first().write(60);
    let lost_records = LostRecords { seen: 90, boot: Boot(2), found: 60 };
    for (original, evidence) in [
        (copy_point.write(30), lost_records),
        (copy_point.restart(1), LostStart(Boot(2))),
        (copy_point.write(1).restart(1).restart(1), LostStart(Boot(3))),
    ] {
        let mut copy = copy_point.clone();
        for _ in 0..10 {
            copy = copy.restart(2).write(100);
            assert_eq!(copy.relation_to(&original), Copy(evidence));
        }
    }
}

#[test]
fn a_peer_that_met_the_copy_first_does_not_stop_the_original() {
    let copy_point = Lineage::first().write(60);
    let copy = copy_point.restart(2);
    for (original, relation) in [
        (copy_point.clone(), Predecessor),
        (copy_point.write(1), Original),
        (copy_point.write(1).restart(1), Original),
        (copy_point.write(1).restart(1).restart(1), Original),
    ] {
        assert_eq!(original.relation_to(&copy), relation);
        assert_eq!(original.relation_to(&copy.write(1)), Superseded);
    }
}

#[test]
fn an_accepted_copy_replaces_the_original() {
    let original = Lineage::first().write(90);
    let accepted_copy = Lineage { generation: 1, ..Lineage::first().restart(2) };
    assert_eq!(accepted_copy.restart(2).relation_to(&original), Successor);
    assert_eq!(original.restart(1).relation_to(&accepted_copy), Copy(LostStart(Boot(2))));
}
