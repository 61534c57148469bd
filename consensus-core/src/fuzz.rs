//! Fuzzing corpora stored as text: one file per fuzz target, one hexadecimal line per input.
//!
//! `cargo bolero` keeps one file per input in `__fuzz__/NAME/corpus`, and failing inputs in
//! `__fuzz__/NAME/crashes`. Only `__fuzz__/NAME.txt` is committed. The environment variable
//! `FUZZ_INPUTS` converts between the two forms: `unpack` before fuzzing and `pack` afterwards.

use std::{
    collections::BTreeSet,
    env, format, fs, io,
    path::{Path, PathBuf},
    println,
    string::String,
    vec::Vec,
};

/// Prints the line number of the current input if a check panics.
struct PanicLineReporter<'a>(&'a str, usize);

impl Drop for PanicLineReporter<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!("the input is line {} of {}.txt", self.1, self.0);
        }
    }
}

/// Passes every stored input of a target to `check_input`. `target_path` is the path `…/__fuzz__/NAME`.
///
/// # Panics
/// If `check_input` panics or there are no inputs.
pub fn replay(target_path: &str, mut check_input: impl FnMut(&[u8])) {
    let packed_path = PathBuf::from(format!("{target_path}.txt"));
    let target_dir = Path::new(target_path);
    let corpus_dir = target_dir.join("corpus");
    let mut inputs = read_packed_inputs(&packed_path)
        .unwrap_or_else(|error| panic!("{}: {error}", packed_path.display()));
    match env::var("FUZZ_INPUTS").as_deref() {
        Ok("unpack") => {
            unpack(&corpus_dir, &inputs).expect("inputs are written where bolero reads")
        }
        Ok("pack") => {
            inputs = pack(&packed_path, target_dir, inputs).expect("what bolero wrote is kept")
        }
        Ok(other) => panic!("FUZZ_INPUTS is `unpack` or `pack`, not `{other}`"),
        Err(_) => {}
    }
    assert!(!inputs.is_empty(), "{} is empty", packed_path.display());
    for (line_index, input) in inputs.iter().enumerate() {
        let _reporter = PanicLineReporter(target_path, line_index + 1);
        check_input(input);
    }
}

fn read_packed_inputs(packed_path: &Path) -> io::Result<Vec<Vec<u8>>> {
    let parse_hex_line = |line: &str| {
        let pair_offsets = (0..line.len()).step_by(2);
        let bytes =
            pair_offsets.map(|offset| u8::from_str_radix(line.get(offset..offset + 2)?, 16).ok());
        bytes.collect::<Option<Vec<u8>>>()
    };
    let packed_text = fs::read_to_string(packed_path)?;
    let inputs = packed_text.lines().enumerate().map(|(line_index, line)| {
        parse_hex_line(line)
            .ok_or_else(|| io::Error::other(format!("line {} is not hexadecimal", line_index + 1)))
    });
    inputs.collect()
}

fn unpack(corpus_dir: &Path, inputs: &[Vec<u8>]) -> io::Result<()> {
    fs::create_dir_all(corpus_dir)?;
    for (input_index, input) in inputs.iter().enumerate() {
        fs::write(corpus_dir.join(format!("{:04}", input_index + 1)), input)?;
    }
    Ok(())
}

fn pack(packed_path: &Path, target_dir: &Path, inputs: Vec<Vec<u8>>) -> io::Result<Vec<Vec<u8>>> {
    let mut inputs: BTreeSet<Vec<u8>> = inputs.into_iter().collect();
    let mut entries: Vec<_> = fs::read_dir(target_dir.join("corpus"))?.collect();
    match fs::read_dir(target_dir.join("crashes")) {
        Ok(crash_entries) => entries.extend(crash_entries),
        // No input has failed.
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }
    for entry in entries {
        inputs.insert(fs::read(entry?.path())?);
    }
    let mut packed_text = String::new();
    for input in &inputs {
        packed_text.extend(input.iter().map(|byte| format!("{byte:02x}")));
        packed_text.push('\n');
    }
    fs::write(packed_path, packed_text)?;
    Ok(inputs.into_iter().collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::vec;

    #[test]
    fn inputs_that_failed_are_kept_with_the_others() {
        let temp_dir = tempfile::tempdir().expect("the temporary directory is writable");
        let target_dir = temp_dir.path().join("inputs");
        let packed_path = target_dir.with_extension("txt");
        let write_input = |name: &str, input: &[u8]| {
            let path = target_dir.join(name);
            fs::create_dir_all(path.parent().expect("a parent directory")).expect("it is made");
            fs::write(path, input).expect("it is written");
        };
        write_input("corpus/found", &[1]);
        let inputs_before =
            pack(&packed_path, &target_dir, vec![vec![2]]).expect("nothing has failed yet");
        write_input("crashes/failed", &[0xab, 3]);
        let inputs_after =
            pack(&packed_path, &target_dir, inputs_before.clone()).expect("both are read");
        let contents = fs::read_to_string(&packed_path).expect("it is written");
        assert_eq!(inputs_before, [vec![1], vec![2]]);
        assert_eq!(inputs_after, [vec![1], vec![2], vec![0xab, 3]]);
        assert_eq!(contents, "01\n02\nab03\n");
    }
}
