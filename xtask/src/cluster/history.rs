//! `--history`: the clients' history in Jepsen's EDN format, one operation map per line.
//!
//! Key-value operations are independent registers (`:value [key value]`), as `jepsen.independent`
//! reads them. Knossos alone checks one register, so a directory gets one file per key.
//! Transactions over shards are Elle's list-append. Operations that certainly
//! had no effect are not part of the checked history, so there is no `:fail`.

use super::{load::ClientRecords, plan::Plan};
use crate::exit_status::{refusal, refused};
use anyhow::Context as _;
use bench::baseline::Baseline;
use consensus_core::{
    Contract, Time,
    check::{Entry, serializable},
    contract::register::Version,
    kv,
};
use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, BufWriter, Write},
    path::{Path, PathBuf},
};

/// The value of a key that was never written, in the history of one key. Knossos takes a read of
/// `nil` for one with an unknown result, and would accept it after a lost write.
const ABSENT_VALUE: &str = "-1";

/// Enables the check of every plan that has a history, and gives it a file. With several such plans,
/// the file names get the number and the algorithm of the run: `history-000-raft.edn`. If `file`
/// names a directory, they get subdirectories instead.
///
/// # Errors
/// When no plan has a history, or `file` cannot be created.
pub(super) fn assign_files(
    plans: &mut [Plan],
    file: &Path,
    contract_of: impl Fn(&str) -> Contract,
) -> anyhow::Result<()> {
    let has_history = |plan: &Plan| {
        Baseline::named(&plan.name).is_none()
            && (contract_of(&plan.name) != Contract::AtomicCommit || plan.shard_count.is_some())
    };
    let history_count = plans.iter().filter(|plan| has_history(plan)).count();
    if history_count == 0 {
        return Err(refusal(
            "--history: twophase and threephase are checked by comparing account balances and have \
             no history; use another algorithm, or twophase with --shards",
        ));
    }
    let is_per_key = is_directory(file);
    let directory = file.parent().filter(|parent| *parent != Path::new(""));
    if is_per_key {
        if plans.iter().any(|plan| plan.shard_count.is_some()) {
            return Err(refusal(
                "--history: transactions span several keys, so name a file instead of a directory",
            ));
        }
        prepare_directory(file)
            .with_context(|| format!("--history {}", file.display()))
            .map_err(refused)?;
    } else if directory.is_some_and(|directory| !directory.is_dir()) {
        let file = file.display();
        return Err(refusal(format!("--history {file}: name a file in an existing directory")));
    }
    for (run_number, plan) in plans.iter_mut().enumerate() {
        if has_history(plan) {
            plan.checks_history = true;
            let file = match history_count {
                1 => file.to_owned(),
                _ if is_per_key => file.join(format!("{run_number:03}-{}/", plan.name)),
                _ => numbered_path(file, run_number, &plan.name),
            };
            if !is_per_key {
                check_writable(&file)
                    .with_context(|| format!("--history: cannot write {}", file.display()))
                    .map_err(refused)?;
            }
            plan.history_file = Some(file);
        } else if Baseline::named(&plan.name).is_none() && plan.repetition == 0 {
            crate::output::eshowln!("--history: {} has no history to export", plan.title());
        }
    }
    Ok(())
}

/// Whether a path names a directory, which need not exist yet.
fn is_directory(path: &Path) -> bool {
    path.is_dir() || path.as_os_str().as_encoded_bytes().ends_with(b"/")
}

fn prepare_directory(directory: &Path) -> anyhow::Result<()> {
    fs::create_dir_all(directory)?;
    // A checker would take the files of an earlier run for part of this one.
    anyhow::ensure!(
        fs::read_dir(directory)?.next().is_none(),
        "the directory is not empty; name a new one"
    );
    Ok(check_writable(&directory.join("key-0.edn"))?)
}

/// Finds an unwritable file before a long run does, and leaves an existing file unchanged.
fn check_writable(file: &Path) -> io::Result<()> {
    match fs::metadata(file) {
        // Opening and closing a pipe would end its reader.
        Ok(metadata) if !metadata.is_file() => Ok(()),
        Ok(_) => File::options().append(true).open(file).map(drop),
        Err(_) => File::create_new(file).and_then(|_| fs::remove_file(file)),
    }
}

fn numbered_path(file: &Path, run_number: usize, algorithm: &str) -> PathBuf {
    let mut name = file.file_stem().unwrap_or_default().to_owned();
    name.push(format!("-{run_number:03}-{algorithm}"));
    if let Some(extension) = file.extension() {
        name.push(".");
        name.push(extension);
    }
    file.with_file_name(name)
}

/// Writes the history of a run, if its plan has a file for it.
///
/// # Errors
/// When the file cannot be written.
pub(super) fn export(plan: &Plan, records: &ClientRecords) -> anyhow::Result<()> {
    let Some(file) = &plan.history_file else {
        return Ok(());
    };
    let history = records.history().unwrap_or_default();
    let write_result = match plan.shard_count {
        Some(_) => write_file(&transaction_calls(records.transactions().unwrap_or_default()), file),
        None if is_directory(file) => write_per_key(history, file),
        None => write_file(&register_calls(history), file),
    };
    let operation_count = write_result
        .with_context(|| format!("cannot write the history to {}", file.display()))
        .map_err(refused)?;
    crate::output::eshowln!("history: {} ({operation_count} operations)", file.display());
    Ok(())
}

/// Returns the number of operations.
fn write_file(calls: &[Call], file: &Path) -> io::Result<usize> {
    write_edn(calls, &mut BufWriter::new(File::create(file)?))?;
    Ok(calls.len())
}

/// Writes each key's history as that of one register. Returns the number of operations.
fn write_per_key(history: &[Entry], directory: &Path) -> io::Result<usize> {
    let format_plain_value =
        |_, value: Option<usize>| value.map_or(ABSENT_VALUE.to_owned(), |value| value.to_string());
    let initial_write = || Call {
        client: u32::MAX,
        function: "write",
        invoked_at: Time::from_nanos(0),
        argument: ABSENT_VALUE.to_owned(),
        completion: Some((Time::from_nanos(0), ABSENT_VALUE.to_owned())),
    };
    // At equal times, an operation would be concurrent with the initial write.
    let just_after = |time: Time| Time::from_nanos(time.as_nanos() + 1);
    let mut calls_of_key = BTreeMap::new();
    for (key, mut call) in calls_by_key(history, format_plain_value) {
        if call.function == "read" {
            "nil".clone_into(&mut call.argument);
        }
        call.invoked_at = just_after(call.invoked_at);
        call.completion = call.completion.map(|(time, value)| (just_after(time), value));
        let calls = calls_of_key.entry(key).or_insert_with(|| vec![initial_write()]);
        calls.push(call);
    }
    fs::create_dir_all(directory)?;
    for (key, calls) in calls_of_key {
        write_file(&calls, &directory.join(format!("key-{key}.edn")))?;
    }
    Ok(history.len())
}

/// One operation, with its values as EDN text.
struct Call {
    client: u32,
    function: &'static str,
    invoked_at: Time,
    argument: String,
    /// The time and value of the response. None: the outcome is unknown.
    completion: Option<(Time, String)>,
}

/// Replaces byte strings by numbers from 0, in the order of first use.
#[derive(Default)]
struct Interner<'a>(BTreeMap<&'a [u8], usize>);

impl<'a> Interner<'a> {
    fn intern(&mut self, bytes: &'a [u8]) -> usize {
        let next_id = self.0.len();
        *self.0.entry(bytes).or_insert(next_id)
    }
}

fn register_calls(history: &[Entry]) -> Vec<Call> {
    let calls = calls_by_key(history, |key, value| match value {
        Some(value) => format!("[{key} {value}]"),
        None => format!("[{key} nil]"),
    });
    calls.into_iter().map(|(_, call)| call).collect()
}

/// Each operation with the number of its key. `format_edn` formats the numbers of a key and a value.
fn calls_by_key(
    history: &[Entry],
    format_edn: fn(usize, Option<usize>) -> String,
) -> Vec<(usize, Call)> {
    let (mut key_interner, mut value_interner) = (Interner::default(), Interner::default());
    let mut calls = Vec::with_capacity(history.len());
    for entry in history {
        let (function, key, written_value) = match &entry.operation {
            kv::Operation::Get { key } => ("read", key_interner.intern(key), None),
            kv::Operation::Put { key, value } => {
                ("write", key_interner.intern(key), Some(value_interner.intern(value)))
            }
            other => unreachable!("the load only reads and writes: {other:?}"),
        };
        let result = entry.outcome.as_ref().map(|outcome| match outcome {
            kv::Outcome::Value { version, value, .. } if *version != Version::ZERO => {
                format_edn(key, Some(value_interner.intern(value)))
            }
            _ => format_edn(key, written_value),
        });
        let call = Call {
            client: entry.client,
            function,
            invoked_at: entry.invoked,
            argument: format_edn(key, written_value),
            completion: entry.returned.zip(result),
        };
        calls.push((key, call));
    }
    calls
}

fn transaction_calls(history: &[serializable::Entry]) -> Vec<Call> {
    let to_call = |entry: &serializable::Entry| {
        let format_steps = |has_results: bool| {
            let reads = entry.read.iter().map(|(key, list)| match has_results {
                true => format!("[:r {key} {}]", edn_vector(list.iter().map(u64::to_string))),
                false => format!("[:r {key} nil]"),
            });
            let appends = entry.appended.iter();
            edn_vector(reads.chain(appends.map(|key| format!("[:append {key} {}]", entry.element))))
        };
        Call {
            // The upper half of an element is the number of its client.
            client: (entry.element >> 32) as u32,
            function: "txn",
            invoked_at: entry.invoked,
            argument: format_steps(false),
            completion: entry.returned.map(|returned| (returned, format_steps(true))),
        }
    };
    history.iter().map(to_call).collect()
}

fn edn_vector(elements: impl Iterator<Item = String>) -> String {
    format!("[{}]", elements.collect::<Vec<_>>().join(" "))
}

fn write_edn(calls: &[Call], out: &mut impl Write) -> io::Result<()> {
    let end_time = calls
        .iter()
        .map(|call| {
            call.completion.as_ref().map_or(call.invoked_at, |(completed_at, _)| *completed_at)
        })
        .max()
        .unwrap_or(Time::from_nanos(0));
    // At equal times invocations come first: our checker also treats such operations as concurrent.
    // An operation with an unknown outcome may take effect at any later time, so its `:info` is last.
    let mut events = Vec::with_capacity(2 * calls.len());
    for (call_index, call) in calls.iter().enumerate() {
        events.push((call.invoked_at, Event::Invoke, call_index));
        events.push(match &call.completion {
            Some((completed_at, _)) => (*completed_at, Event::Ok, call_index),
            None => (end_time, Event::Info, call_index),
        });
    }
    events.sort_unstable();
    // A Jepsen process has one operation in flight, and none after an `:info`. A client whose
    // process is still busy continues as a new process.
    let mut idle_processes_by_client: BTreeMap<u32, Vec<usize>> = BTreeMap::new();
    let mut process_of = vec![0; calls.len()];
    let mut process_count = 0;
    for (index, (time, event, call_index)) in events.into_iter().enumerate() {
        let call = &calls[call_index];
        let idle_processes = idle_processes_by_client.entry(call.client).or_default();
        let (kind, value) = match (event, &call.completion) {
            (Event::Invoke, _) => {
                process_of[call_index] = idle_processes.pop().unwrap_or_else(|| {
                    process_count += 1;
                    process_count - 1
                });
                ("invoke", &call.argument)
            }
            (_, Some((_, result))) => {
                idle_processes.push(process_of[call_index]);
                ("ok", result)
            }
            (_, None) => ("info", &call.argument),
        };
        writeln!(
            out,
            "{{:index {index}, :time {}, :type :{kind}, :process {}, :f :{}, :value {value}}}",
            time.as_nanos(),
            process_of[call_index],
            call.function,
        )?;
    }
    out.flush()
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    Invoke,
    Ok,
    Info,
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;

    fn lines(calls: &[Call]) -> Vec<String> {
        let mut text = Vec::new();
        write_edn(calls, &mut text).expect("writing to memory succeeds");
        let text = String::from_utf8(text).expect("EDN is text");
        text.lines().map(str::to_owned).collect()
    }

    #[test]
    fn a_client_continues_as_a_new_process_after_an_unknown_outcome() {
        let (key, value) = (Bytes::from_static(b"k"), Bytes::from_static(b"v"));
        let read = |invoked_ns, version, value| Entry {
            client: 7,
            invoked: Time::from_nanos(invoked_ns),
            returned: Some(Time::from_nanos(invoked_ns + 1)),
            operation: kv::Operation::Get { key: key.clone() },
            outcome: Some(kv::Outcome::Value { position: 0, version: Version(version), value }),
        };
        let timed_out_write = Entry {
            client: 7,
            invoked: Time::from_nanos(3),
            returned: None,
            operation: kv::Operation::Put { key: key.clone(), value: value.clone() },
            outcome: None,
        };
        let history = [read(5, 1, value), timed_out_write, read(1, 0, Bytes::new())];
        assert_eq!(
            lines(&register_calls(&history)),
            [
                "{:index 0, :time 1, :type :invoke, :process 0, :f :read, :value [0 nil]}",
                "{:index 1, :time 2, :type :ok, :process 0, :f :read, :value [0 nil]}",
                "{:index 2, :time 3, :type :invoke, :process 0, :f :write, :value [0 0]}",
                "{:index 3, :time 5, :type :invoke, :process 1, :f :read, :value [0 nil]}",
                "{:index 4, :time 6, :type :ok, :process 1, :f :read, :value [0 0]}",
                "{:index 5, :time 6, :type :info, :process 0, :f :write, :value [0 0]}",
            ]
        );
    }

    #[test]
    fn a_directory_gets_one_plain_register_per_key() {
        let entry = |operation, outcome: Option<kv::Outcome>| Entry {
            client: 7,
            invoked: Time::from_nanos(0),
            returned: outcome.as_ref().map(|_| Time::from_nanos(4)),
            operation,
            outcome,
        };
        let absent_outcome =
            kv::Outcome::Value { position: 0, version: Version::ZERO, value: Bytes::new() };
        let (key, value) = ("b".into(), "v".into());
        let history = [
            entry(kv::Operation::Get { key: "a".into() }, Some(absent_outcome)),
            entry(kv::Operation::Put { key, value }, None),
        ];
        let parent = tempfile::tempdir().expect("a directory");
        let directory = parent.path().join("keys/");
        assert!(is_directory(&directory));
        prepare_directory(&directory).expect("it is new");
        write_per_key(&history, &directory).expect("it is writable");
        let read = |name| fs::read_to_string(directory.join(name)).expect("it was written");
        assert_eq!(
            read("key-0.edn").lines().collect::<Vec<_>>(),
            [
                "{:index 0, :time 0, :type :invoke, :process 0, :f :write, :value -1}",
                "{:index 1, :time 0, :type :ok, :process 0, :f :write, :value -1}",
                "{:index 2, :time 1, :type :invoke, :process 1, :f :read, :value nil}",
                "{:index 3, :time 5, :type :ok, :process 1, :f :read, :value -1}",
            ]
        );
        assert!(read("key-1.edn").ends_with(":type :info, :process 1, :f :write, :value 0}\n"));
        prepare_directory(&directory).expect_err("it holds an earlier history");
    }

    #[test]
    fn transactions_are_list_appends() {
        let entry = serializable::Entry {
            element: 9,
            invoked: Time::from_nanos(1),
            returned: Some(Time::from_nanos(2)),
            appended: vec![4],
            read: vec![(4, vec![7, 8])],
        };
        let lines = lines(&transaction_calls(&[entry]));
        assert!(lines[0].ends_with(":f :txn, :value [[:r 4 nil] [:append 4 9]]}"));
        assert!(lines[1].ends_with(":f :txn, :value [[:r 4 [7 8]] [:append 4 9]]}"));
    }

    #[test]
    fn several_runs_get_numbered_files() {
        let file = numbered_path(Path::new("out/history.edn"), 2, "raft");
        assert_eq!(file, Path::new("out/history-002-raft.edn"));
    }
}
