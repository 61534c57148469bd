//! Simulator, model checker and checks of histories.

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

#[cfg(feature = "check")]
mod check_history {
    use consensus_core::check::history::*;
    fn entry(it: Entry) {
        let Entry { client, invoked, returned, operation, outcome } = it;
    }
}

#[cfg(feature = "check")]
mod check_linearizable {
    use consensus_core::check::linearizable::*;
    fn method(it: Method) {
        match it {
            Method::Zones => {}
            Method::Witness => {}
            Method::Search => {}
        }
    }
    fn report(it: Report) {
        let Report { operations, unknown, keys, zones, witness, search } = it;
    }
    fn nonlinearizable(it: Nonlinearizable) {
        let Nonlinearizable { key, detail } = it;
    }
}

#[cfg(feature = "model")]
mod model {
    use consensus_core::model::*;
    fn bounds(it: Bounds) {
        let Bounds { crashes, alarms, reclaims, messages, repeats, transitions } = it;
    }
    fn exploration(it: Exploration) {
        let Exploration { states, transitions, depth, exhausted, unreached, counterexample } = it;
    }
    fn counterexample(it: Counterexample) {
        let Counterexample { violation, steps } = it;
    }
    fn envelope<M>(it: Envelope<M>) {
        let Envelope { from, to, message } = it;
    }
    fn action<A: Checkable>(it: Action<A>) {
        match it {
            Action::Deliver(_) => {}
            Action::Repeat(_) => {}
            Action::Ask(_, _) => {}
            Action::Sync(_) => {}
            Action::Crash { node, kept, of } => {}
            Action::Start(_) => {}
            Action::Fire(_, _) => {}
            Action::Reclaim(_) => {}
        }
    }
}

#[cfg(feature = "sim")]
mod simulator {
    use consensus_core::sim::*;
    fn keep(it: Keep) {
        match it {
            Keep::Synced => {}
            Keep::All => {}
            Keep::Torn(_) => {}
        }
    }
    fn minimal(it: Minimal) {
        let Minimal { settings, outcome, tried } = it;
    }
    fn weather(it: Weather) {
        let Weather { least, jitter, tailed, ordered, drop, only, dup, echo, reorder, slower } = it;
    }
    fn settings(it: Settings) {
        let Settings { nodes, operations, faults, trace, safety, liveness } = it;
    }
    fn outcome(it: Outcome) {
        let Outcome {
            seed,
            nodes,
            drawn,
            events,
            trace_hash,
            operations,
            unknown,
            snapshots,
            faults,
            checks,
            violation,
            expected,
            trace,
        } = it;
    }
    fn happening(it: Happening) {
        let Happening { at, node, what } = it;
    }
    fn what(it: What) {
        match it {
            What::Note(_) => {}
            What::Input(_) => {}
            What::Received { id, from, text } => {}
            What::Sent { id, to, kind, text, early } => {}
            What::Held { to, text, after } => {}
            What::Lost { id, from, to, kind } => {}
            What::Doubled { id, from, to, kind } => {}
            What::Wrote { lsn, text, forced } => {}
            What::Synced { upto } => {}
            What::Told(_) => {}
            What::Answered(_) => {}
            What::Crashed { kept, lost } => {}
            What::Restarted { boot, records } => {}
            What::Fault(_) => {}
        }
    }
    fn climate(it: Climate) {
        let Climate {
            weather,
            sync_least,
            sync_jitter,
            sync_depth,
            gather,
            segment,
            reclaim,
            wire,
        } = it;
    }
    fn step(it: Step) {
        match it {
            Step::Event => {}
            Step::Called(_) => {}
            Step::Idle => {}
        }
    }
    fn counts(it: Counts) {
        let Counts { messages, bytes, syncs, records, forced, snapshots } = it;
    }
}

#[cfg(feature = "sim")]
mod sim_measure {
    use consensus_core::sim::measure::*;
    fn bill(it: Bill) {
        let Bill { outcome, answered, known, messages_known, writes_answered, counts } = it;
    }
    fn laboratory<O>(it: Laboratory<O>) {
        let Laboratory { nodes, options, delay, sync, gather, settle } = it;
    }
    fn cost(it: Cost) {
        let Cost { latency, messages, bytes, forced_writes, sequential_writes } = it;
    }
    fn decision(it: Decision) {
        let Decision { asked, everybody, total } = it;
    }
    fn duel<O>(it: Duel<O>) {
        let Duel { nodes, proposers, options, delay, spread, cutoff } = it;
    }
    fn verdict(it: Verdict) {
        let Verdict { decided, attempts } = it;
    }
}

#[cfg(feature = "sim")]
mod sim_scenario {
    use consensus_core::sim::scenario::*;
    fn scenario_error(it: ScenarioError) {
        let ScenarioError { line, text, reason, transcript } = it;
    }
    fn transcript(it: Transcript) {
        let Transcript { title, nodes, happenings } = it;
    }
}
