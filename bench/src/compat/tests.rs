use super::json::*;
use crate::report::{Split, model, table};
use serde_json::json;

fn sample_run() -> Run {
    let report: Report = serde_json::from_str(include_str!("../../testdata/report.json")).unwrap();
    report.runs[0].clone()
}

#[test]
fn details_are_ordinary_fields_of_the_file() {
    let mut run = sample_run();
    assert_eq!(run.details(), Details::default());
    let reasons = run.verdict.reasons.clone();
    let mut details = Details::default();
    details.options.insert("reads".into(), "lease".into());
    details.regions = vec!["são paulo".into()];
    details.sites = vec![Site {
        name: "são paulo".into(),
        clients: 2,
        latency_us: Some(run.latency_us),
        ..Site::default()
    }];
    details.swept = vec![Setting::ReadRatio];
    (details.retries, details.longest_stall_ms) = (Some(1.5), Some(40.0));
    (details.fairness, details.livelocked) = (Some(0.5), true);
    run.set_details(&details);
    assert!(run.reasons().eq(&reasons));
    assert_eq!(run.variant(), format!("{}:reads=lease", run.algorithm));

    let file = serde_json::to_value(&run).unwrap();
    assert_eq!(file["options"], json!({"reads": "lease"}));
    assert_eq!(file["sites"][0]["name"], "são paulo");
    assert!(file["sites"][0]["reads_us"].is_null());
    assert_eq!(file["swept"], json!(["read_ratio"]));
    assert_eq!(file["per_operation"]["retries"], 1.5);
    assert_eq!(file.get("retries"), None);
    assert_eq!(file["verdict"]["reasons"], json!(reasons));
    assert_eq!(serde_json::from_value::<Run>(file).unwrap(), run);
}

#[test]
fn runs_with_other_options_or_locations_are_not_repetitions() {
    let is_repetition_after = |change: fn(&mut Details)| {
        let (mut run, mut details) = (sample_run(), Details::default());
        change(&mut details);
        run.set_details(&details);
        let runs = vec![sample_run().into(), run.into()];
        let report = model::Report::new(String::new(), model::Environment::default(), runs);
        report.to_text().contains("in brackets")
    };
    assert!(is_repetition_after(|details| details.retries = Some(2.0)));
    assert!(!is_repetition_after(|details| {
        details.options.insert("reads".into(), "lease".into());
    }));
    assert!(!is_repetition_after(|details| details.sites.push(Site::default())));
    assert!(!is_repetition_after(|details| details.regions.push("ireland".into())));
}

#[test]
fn values_stored_in_strings_become_fields_and_convert_back() {
    let mut old = sample_run();
    old.placement = Split::Groups(8).at("same host, report 2");
    old.verdict.reasons = vec!["writes only: transfers".into(), "another system: etcd 3.5".into()];
    old.set_idle_cores(0.015_34);
    old.faults[0].set_planned_s(2.5);
    old.faults[0].set_served_ms(15.0);
    old.faults[1].detail = Some(FaultReport::NO_TARGET.into());
    let new = old.to_model();
    assert_eq!(
        (new.split, new.report_number, new.idle_cores),
        (Split::Groups(8), Some(2), Some(0.0153))
    );
    assert_eq!((new.writes_only, new.system.as_deref()), (true, Some("etcd 3.5")));
    assert_eq!(new.verdict.reasons.len(), 2);
    let fault = &new.faults[0];
    assert_eq!((fault.planned_s, fault.served_ms, &fault.detail), (Some(2.5), Some(15.0), &None));
    assert!(!fault.skipped && new.faults[1].skipped);
    assert_eq!(Run::from(new), old);
}

#[test]
fn released_comparison_fails_only_for_our_algorithms() {
    for (algorithm, regression_count) in [("raft", 1), ("echo", 0), ("etcd", 0)] {
        let [first, second] = [10_000.0, 5_000.0].map(|throughput_ops| {
            let run = Run { algorithm: algorithm.into(), throughput_ops, ..sample_run() };
            Report::from(model::Report::new(
                String::new(),
                model::Environment::default(),
                vec![run.into()],
            ))
        });
        let comparison = crate::report::compare::Comparison::new(&first, &second);
        assert_eq!(comparison.worse_by(0.05).count(), regression_count);
        assert!(comparison.render().contains("worse"));
    }
}

#[test]
fn conversion_preserves_the_load() {
    assert_eq!(sample_run().to_model().load.version, 1);
    assert_eq!(Run::from(model::Run::default()).to_model().load, model::Load::current());
}

/// Release 0.1.2 wrote the fixture, by joining two of its reports with `--mixed`.
#[test]
fn report_of_release_0_1_2_round_trips_without_loss() {
    let text = include_str!("../../testdata/report-0.1.2.json");
    let new: model::Report = serde_json::from_str(text).unwrap();
    let old: Report = serde_json::from_str(text).unwrap();
    assert_eq!(table::render(&old), new.to_text());
    assert_eq!(new.runs.last().unwrap().report_number, Some(2));
    assert!(new.runs.iter().any(|run| run.writes_only));
    let file: serde_json::Value = serde_json::from_str(text).unwrap();
    for rewritten_json in [json!(old), json!(new)] {
        assert_eq!(rewritten_json["environment"], file["environment"]);
        for (index, run) in file["runs"].as_array().unwrap().iter().enumerate() {
            for (name, value) in run.as_object().unwrap() {
                assert_eq!(rewritten_json["runs"][index][name], *value, "{name} of run {index}");
            }
        }
    }
}

#[test]
fn conversion_preserves_the_failure_of_checks_and_steps() {
    for failure in [model::Failure::Violated, model::Failure::Inconclusive] {
        let is_violated = failure == model::Failure::Violated;
        let failure_and_reason = Some((failure, "a reason".to_owned()));
        let check =
            CheckReport::from(model::CheckReport::new("atomic", 9, failure_and_reason.clone()));
        assert_eq!(check.is_broken(), is_violated);
        assert_eq!(model::CheckReport::from(check).failure, Some(failure));
        let run = model::Run::default();
        let step = SearchStep::from(model::SearchStep::new(&run, 500.0, failure_and_reason));
        assert_eq!(step.is_measured(), is_violated);
        assert_eq!(model::SearchStep::from(step).failure, Some(failure));
    }
}
