use super::*;
use std::time::Duration;

#[test]
#[ignore = "long tier: too slow without optimization"]
fn every_scenario_of_the_tree_plays() {
    let all_scenarios = find_scenarios(&root_dir()).expect("they are there");
    assert!(!all_scenarios.is_empty());
    for scenario in all_scenarios {
        let result = scenario.play().expect("every line can be read");
        if let Err(error) = result {
            panic!("{}: {error}", scenario.name);
        }
        assert!(!scenario.title().is_empty(), "{}", scenario.name);
    }
}

#[test]
fn unambiguous_prefix_selects_a_scenario() {
    let all_scenarios: Vec<_> = ["px01_one", "px02_two", "px02_twofold"]
        .map(|name| Scenario {
            name: name.to_owned(),
            file: name.into(),
            player: PLAYERS[0],
            script: String::new(),
        })
        .into();
    let select = |name| {
        let selected_scenarios = select_scenarios(&all_scenarios, name)?;
        Ok::<_, anyhow::Error>(
            selected_scenarios.iter().map(|s| s.name.clone()).collect::<Vec<_>>(),
        )
    };
    assert_eq!(select("px01").expect("clear"), ["px01_one"]);
    assert_eq!(select("px02_two").expect("whole"), ["px02_two"]);
    assert_eq!(select("all").expect("all").len(), 3);
    for rejected_name in ["px02", "px", "py"] {
        assert!(select(rejected_name).is_err(), "{rejected_name}");
    }
}

/// Loads `text` as a user's file, once per algorithm.
fn load_text(text: &str) -> anyhow::Result<Vec<Scenario>> {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let file = directory.path().join("scenario.txt");
    fs::write(&file, text).expect("a temporary file");
    let scenarios = load_if_path(&[], &file.to_string_lossy());

    Ok(scenarios?.expect("it is a path"))
}

/// Runs `text` as a user's file, on the algorithm that it is written for.
fn play(text: &str) -> anyhow::Result<Result<Transcript, ScenarioError>> {
    load_text(text)?[0].play()
}

const ELECTION_SCRIPT: &str = "# A leader\nalgorithm raft\nnodes 3\nelect a\nuntil converged\n";

#[test]
fn file_with_bom_crlf_or_trailing_whitespace_plays() {
    let file_variants = [
        ELECTION_SCRIPT.to_owned(),
        format!("\u{feff}{ELECTION_SCRIPT}"),
        ELECTION_SCRIPT.replace('\n', "\r\n"),
        ELECTION_SCRIPT.replace('\n', "  \t\n"),
    ];
    for text in file_variants {
        let transcript = play(&text).expect("it can be read").expect("it plays");
        assert_eq!(transcript.title, "A leader", "{text:?}");
    }
}

#[test]
fn unknown_name_is_rejected_with_its_line_and_the_known_names() {
    for (line, known_name) in [
        ("hold a->b AppendEntries", "Append"),
        ("expect no message AppendEntries from a", "Append"),
        ("nodes 3 prevote=off", "pre_vote"),
        ("propse a X", "propose"),
        ("expect lieder a", "leader"),
    ] {
        let text = ELECTION_SCRIPT.replace("elect a", line);
        let error = play(&text).expect_err(line).to_string();
        assert!(error.contains(":4: ") && error.contains(known_name), "{error}");
    }
}

#[test]
fn misworded_step_is_rejected_with_an_example() {
    let register_preamble = "algorithm paxos\nnodes 3\n";
    for (preamble, line, example) in [
        (register_preamble, "propose a X", "write `propose a k@1 X`"),
        (register_preamble, "expect chosen X", "write `expect chosen k@1 X`"),
        (register_preamble, "cut a b", "write `cut a-b`"),
        (register_preamble, "delay 10ms", "write `delay a-b 20ms`"),
        (register_preamble, "disk b slow", "write `disk b by hand` or `disk b at"),
        ("algorithm twophase\nnodes 3\n", "vote b T", "`vote b T yes`"),
    ] {
        let text = format!("{preamble}{line}\nuntil converged\n");
        let error = play(&text).expect_err(line).to_string();
        let prefix = format!(":3: `{line}`: ");
        assert!(error.contains(&prefix) && error.contains(example), "{error}");
    }
    let text = ELECTION_SCRIPT.replace("until", "read a k\nuntil");
    let error = play(&text).expect("it can be read").expect_err("a log");
    assert_eq!(error.reason, "write `read a`");
}

#[test]
fn algorithm_names_tolerate_case_and_spacing() {
    for line in ["on  raft expect leader b", "on Raft\texpect  leader b"] {
        let text = format!("{ELECTION_SCRIPT}{line}\n");
        let result = play(&text).expect("it can be read");
        let error = result.expect_err("a leads");
        assert_eq!((error.line, &*error.text), (6, "expect leader b"));
    }
    let two_algorithm_script = ELECTION_SCRIPT.replace("raft", "Raft, Multi-Paxos raft # both");
    let scenarios = load_text(&two_algorithm_script).expect("both are known");
    let algorithm_names: Vec<_> = scenarios.iter().map(|candidate| candidate.player.name).collect();
    assert_eq!(algorithm_names, ["raft", "multipaxos"]);
    for scenario in &scenarios {
        let result = scenario.play().expect("it can be read");
        result.expect("it plays");
    }
    for (line, expected_error) in [
        ("on rfat expect leader a", ":3: `on rfat expect leader a`: `rfat` is not an algorithm"),
        (
            "algorithm zab",
            "choose from paxos, multipaxos, raft, twophase, threephase; a scenario for one of your own is played by a test",
        ),
        ("algorithm", "name one of paxos"),
        ("on raft", "write `on raft propose a X`"),
    ] {
        let text = ELECTION_SCRIPT.replace("nodes 3", line);
        let error = play(&text).expect_err(line).to_string();
        assert!(error.contains(expected_error), "{error}");
    }
}

#[test]
fn a_script_ends_at_four_dashes_alone_on_a_line() {
    let script_with_transcript = format!("{ELECTION_SCRIPT}----  \r\n> nodes 3\nnever read\n");
    play(&script_with_transcript).expect("it can be read").expect("it plays");
    for dash_line in ["-----", "---- later", "----> b"] {
        let text = format!("{ELECTION_SCRIPT}{dash_line}\nexpect leader b\n");
        let error = play(&text).expect_err(dash_line).to_string();
        assert!(error.contains(&format!(":6: `{dash_line}`")), "{error}");
    }
}

#[test]
fn the_example_in_the_documentation_plays() {
    let page = root_dir().join("docs/scenarios.md");
    let page = fs::read_to_string(page).expect("it is there");
    let (_, section) = page.split_once("## Write your own").expect("a section");
    let (_, example) = section.split_once("```text\n").expect("an example");
    let (example, _) = example.split_once("```").expect("its end");
    let transcript = play(example).expect("it can be read").expect("it plays");
    assert!(transcript.to_string().contains("expect told"), "{transcript}");
}

#[test]
fn nodes_that_do_not_exist_fail_the_step_that_names_them() {
    for line in [
        "hold a->z Append",
        "expect no message Append from z",
        "expect leader not z",
        "expect not told X at z",
        "propose z X",
    ] {
        let text = ELECTION_SCRIPT.replace("until", &format!("{line}\nuntil"));
        let error = play(&text).expect("it can be read").expect_err(line);
        assert!(error.line == 5 && error.reason.contains("a, b, c"), "{error}");
    }
}

#[test]
fn advancing_time_at_once_or_in_steps_gives_the_same_result() {
    const PREAMBLE: &str = "nodes 3\ndelay all 10ms\ndisk all takes 2ms\nseed 7\npropose a X";
    let play = |step_count: u32| {
        let mut session = scenario::Session::<raft::Raft, LogWords>::new(&raft::Options::set);
        PREAMBLE.lines().for_each(|line| session.play(line).expect(line));
        for _ in 0..step_count {
            session.pass(Duration::from_secs(1) / step_count).expect("it holds");
        }
        session.finish().expect("it ends alive").to_string()
    };
    let single_step_transcript = play(1);
    assert!(
        single_step_transcript.contains("> pass 1s")
            && single_step_transcript.contains("granted: true"),
        "{single_step_transcript}"
    );
    assert_eq!(play(1_000), single_step_transcript);
}

#[test]
fn cut_link_drops_messages_and_paused_node_catches_up() {
    let text = "algorithm raft\nnodes 3\ndelay all 5ms\ndisk all takes 1ms\nelect a\n\
                cut a-c\npropose a X\npass 40ms\nexpect told X at b\nexpect not told X at c\n\
                mend a-c\npause b\npropose a Y\npass 300ms\nexpect not told Y at b\n\
                resume b\npass 300ms\nexpect told Y at b\nexpect told X at c\n";
    play(text).expect("it can be read").expect("it plays");
}

#[test]
fn older_response_is_not_attributed_to_the_last_read() {
    let preamble = "algorithm raft\nnodes 3\nelect a\npropose a X\nuntil converged\nread a\n";
    let script_after_read = format!("{preamble}until read X at a\n");
    for (preamble, extra_steps) in [
        (&*script_after_read, "read a"),
        (&*script_after_read, "crash a\nrestart a"),
        // The first read completes while the second waits for another heartbeat.
        (preamble, "deliver a->b Heartbeat\nread a\ndeliver b->a Heard"),
    ] {
        let text = format!("{preamble}{extra_steps}\nexpect read X at a");
        let error = play(&text).expect("it can be read").expect_err(extra_steps);
        let actual = (error.text.as_str(), error.reason.as_str());
        assert_eq!(actual, ("expect read X at a", "it was told nothing"), "{extra_steps}");
    }
    let script_with_second_read =
        format!("{script_after_read}read a\nuntil converged\nexpect read X at a");
    play(&script_with_second_read).expect("it can be read").expect("it plays");
}
