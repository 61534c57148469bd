//! API compatibility: programs written against the first release still compile.
//!
//! `.ci/api` checks the fields and variants of released types.
#![allow(deprecated, unused, clippy::all, clippy::unwrap_used)]

#[cfg(all(feature = "runtime", feature = "sim"))]
mod renamed_methods {
    use consensus_core::{
        LogClock, StateMachine, Tick,
        runtime::{ManageError, Shared, SnapshotReports},
        sim::MachineTest,
    };

    fn former_names<S: StateMachine + 'static>(
        mut clock: LogClock,
        tick: Tick,
        reports: SnapshotReports,
        test: MachineTest<S>,
    ) {
        clock.hear(tick);
        reports.ask_for_one();
        let _ = test.shown_by(|_| "state");
    }

    #[test]
    fn former_names_forward() {
        assert!(ManageError::ChangePending.is_passing());
        assert!(!ManageError::Impossible.is_passing());
        assert_eq!(Shared::new(7).look(|state| *state), 7);
    }
}

#[cfg(feature = "runtime")]
mod runtime {
    use consensus_core::runtime::*;

    /// One of several kinds of transport, chosen at run time: an implementation for all boxes would contradict this.
    trait Cable: Transport<Vec<u8>> {}
    impl Transport<Vec<u8>> for Box<dyn Cable> {
        fn send(&mut self, to: consensus_core::NodeId, message: Vec<u8>) {
            (**self).send(to, message);
        }
        fn flush(&mut self) {
            (**self).flush();
        }
    }
}

#[cfg(feature = "sim")]
mod sim {
    use consensus_core::{
        NodeId, Time,
        sim::{Climate, Happening, Weather, What, by_hand},
    };
    use std::time::Duration;

    #[test]
    fn former_names_of_the_simulator_still_work() {
        let mut climate = Climate::constant(Duration::from_millis(1), Duration::ZERO);
        climate.weather = Weather { jitter: 5, ..Weather::constant(7) };
        assert_eq!(climate.weather.least, 7);
        let happening =
            Happening { at: Time::ZERO, node: NodeId(1), what: What::Note("noted".into()) };
        assert!(happening.to_string().ends_with("noted"));
        assert_eq!(by_hand::first(1).sequence, 1);
    }
}
