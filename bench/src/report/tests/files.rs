//! The files of a report's directory.

use super::*;

#[test]
fn a_directory_is_written_and_read_back() {
    let temp_dir = tempfile::tempdir().expect("a temporary directory");
    let dir = temp_dir.path().join("report");
    let report = report();
    report.write(&dir).unwrap();
    assert_eq!(Report::read(&dir).unwrap(), report);
    let csv = fs::read_to_string(dir.join("runs/000-raft-0.timeline.csv")).unwrap();
    assert_eq!(csv.lines().nth(1), Some("0,10000,5003,20015,31007"));
    fs::remove_file(dir.join("report.html")).unwrap();
    for path in [&dir, &dir.join("report.json")] {
        Report::rebuild(path).unwrap();
        fs::remove_file(Report::page(path)).unwrap();
    }
    let other_schema_json = report.to_json().replacen("\"schema\": 1", "\"schema\": 2", 1);
    fs::write(dir.join("report.json"), other_schema_json).unwrap();
    let error = Report::read(&dir).unwrap_err().to_string();
    assert!(error.ends_with("has schema 2, this program reads 1"), "{error}");
    fs::remove_dir_all(&dir).unwrap();
    assert!(Report::read(&dir).unwrap_err().to_string().starts_with("cannot read"));
}

#[test]
fn all_runs_are_exported_as_csv() {
    let temp_dir = tempfile::tempdir().expect("a temporary directory");
    let dir = temp_dir.path().join("table");
    let mut report = report();
    report.runs[0].faults[0].outage_ms = Some(412.5);
    let aborted_run = &mut report.runs[2];
    (aborted_run.throughput_ops, aborted_run.operations) = (f64::NAN, 0);
    aborted_run.verdict.reasons = vec!["broke off: \"node 2\", killed".into()];
    report.write(&dir).unwrap();
    let text = fs::read_to_string(dir.join("runs.csv")).unwrap();
    let lines = text.lines().map(|line| line.split(',').collect());
    let lines: Vec<Vec<&str>> = lines.collect();
    assert_eq!(lines.len(), 1 + report.runs.len());
    let cell = |run_index: usize, name: &str| {
        let column = lines[0].iter().position(|header| *header == name);
        lines[1 + run_index][column.unwrap_or_else(|| panic!("{name} in {text}"))]
    };
    for (name, value) in [
        ("algorithm", "raft"),
        ("verdict.valid", "true"),
        ("check.ok", "true"),
        ("clients", "64"),
        ("rate", ""),
        ("operations", "80000"),
        ("throughput_ops", "10000.5"),
        ("latency_us.p99", "20015"),
        ("reads_us.p99", ""),
        ("per_operation.messages", "4.25"),
        ("faults.0.outage_ms", "412.5"),
        ("faults.1.outage_ms", "inf"),
        ("faults", "kill leader (node 1) at 3.00 s; kill majority at 5.00 s"),
    ] {
        assert_eq!(cell(0, name), value, "{name}");
    }
    // This run was aborted, and the next one violated a safety property.
    for (run_index, rate) in [(2, "5000.0"), (3, "")] {
        assert_eq!(cell(run_index, "verdict.valid"), "false");
        assert_eq!(cell(run_index, "rate"), rate);
        for name in ["operations", "throughput_ops", "latency_us.p50"] {
            assert_eq!(cell(run_index, name), "", "{name}");
        }
    }
    let reason = ",\"broke off: \"\"node 2\"\", killed\",";
    assert!(text.contains(reason), "{text}");
}

/// The default page would show the figures of another measurement.
#[test]
fn a_report_under_another_name_has_a_page_of_its_own() {
    let temp_dir = tempfile::tempdir().expect("a temporary directory");
    let dir = temp_dir.path().join("page");
    report().write(&dir).unwrap();
    let read_page = |name: &str| fs::read(dir.join(name)).unwrap();
    let default_page = read_page("report.html");
    let renamed_report_path = dir.join("before.json");
    fs::write(&renamed_report_path, sample().to_json()).unwrap();
    Report::rebuild(&renamed_report_path).unwrap();
    assert!(read_page("report.html") == default_page);
    assert!(read_page("before.html") != default_page);
}

#[test]
fn a_parse_error_names_the_line() {
    let temp_dir = tempfile::tempdir().expect("a temporary directory");
    let file = temp_dir.path().join("edited.json");
    let report_json = report().to_json();
    let line_number_of =
        |text: &str| report_json.lines().position(|line| line.contains(text)).unwrap() + 1;
    let nodes_field = "\"nodes\": 3,";
    for (edited_text, expected) in [
        (
            format!("{nodes_field}\n{nodes_field}"),
            format!("duplicate field `nodes` at line {}", line_number_of(nodes_field) + 1),
        ),
        (
            "\"nodes\": \"3\",".to_owned(),
            format!("expected u32 at line {}", line_number_of(nodes_field)),
        ),
    ] {
        fs::write(&file, report_json.replacen(nodes_field, &edited_text, 1)).unwrap();
        let ReportError::Malformed { source, .. } = Report::read(&file).unwrap_err() else {
            panic!("it is no report");
        };
        let error = source.to_string();
        assert!(error.contains(&expected), "{error}");
    }
}

#[test]
fn a_directory_has_only_the_runs_of_its_last_report() {
    let temp_dir = tempfile::tempdir().expect("a temporary directory");
    let dir = temp_dir.path().join("again");
    let mut report = report();
    report.write(&dir).unwrap();
    let user_files = ["2026-12-24.json", "000-notes.json"];
    for name in user_files {
        fs::write(dir.join("runs").join(name), "mine").unwrap();
    }
    report.runs.truncate(1);
    report.write(&dir).unwrap();
    let files = fs::read_dir(dir.join("runs")).unwrap();
    let files = files.map(|file| file.unwrap().file_name().into_string().unwrap());
    let files: SortedSet<String> = files.collect();
    let report_files = ["000-raft-0.json", "000-raft-0.timeline.csv"];
    let expected = user_files.into_iter().chain(report_files).map(str::to_owned);
    assert_eq!(files, expected.collect());
}

/// For example, a saved baseline that a wrong `--out` points to.
#[test]
fn a_write_protected_file_is_left_unchanged() {
    let temp_dir = tempfile::tempdir().expect("a temporary directory");
    let file = temp_dir.path().join("protected");
    write(&file, "before").unwrap();
    let mut permissions = fs::metadata(&file).unwrap().permissions();
    permissions.set_readonly(true);
    fs::set_permissions(&file, permissions).unwrap();
    // The superuser may write it.
    let is_writable = fs::File::options().write(true).open(&file).is_ok();
    let write_result = write(&file, "after");
    let text = fs::read_to_string(&file).unwrap();
    assert_eq!(write_result.is_ok(), is_writable);
    assert_eq!(text, if is_writable { "after" } else { "before" });
}
