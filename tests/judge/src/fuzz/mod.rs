//! Fuzzing support, to check that no input from a disk, a peer or a client can cause a panic or excessive memory use.
//!
//! A target is a plain function that takes bytes and returns a sentence describing how it interpreted them. It can be
//! driven by two engines:
//!
//! - `cargo test` uses a built-in engine. It runs the files in `tests/sim/corpus/NAME`, followed by a number of inputs
//!   that [`mutate()`] derives from those files and from valid encodings. The inputs are the same in every run. An
//!   input is kept for further mutation if the target returns a new description for it, or if it is the first to reach
//!   one of the core's coverage points. `KV_FUZZ_RUNS` sets the number of inputs and `KV_FUZZ_SEED` the seed.
//!   `KV_FUZZ_KEEP=1` writes new inputs to the corpus. The last line of output shows the number of runs, the CPU
//!   seconds, the corpus size and the result. `KV_FUZZ_INPUT=FILE` runs only that input and prints the target's
//!   description.
//! - `.ci/fuzz` builds with `--cfg fuzzing` and uses libFuzzer through bolero. It is coverage-guided and starts from
//!   the same inputs. bolero's own random engine isn't used, because it takes its seeds from the system and stops after
//!   a time limit, so its runs aren't reproducible.
//!
//! An input that makes a target panic is minimized and written to `target/fuzzing/`. Once the bug is fixed, the input
//! is kept in the corpus under a name that describes the bug.
//!
//! The built-in engine's only feedback is the targets' descriptions and the core's coverage points. It can't see which
//! code runs. Checksums and hashes would block its progress, so targets fix them up in some of their inputs.

#![cfg_attr(fuzzing, allow(dead_code, unused_imports, reason = "our own engine is not used then"))]

mod mutate;

use std::{
    collections::BTreeSet,
    fs,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    path::PathBuf,
};

use kv_core::points::{self, Counts, Point};
use xxhash_rust::xxh3::xxh3_64;

pub use mutate::mutate;

/// Splits a fuzz input into its first byte, which selects what the target does, and the rest. An empty input has
/// mode 0.
#[must_use]
pub fn mode(input: &[u8]) -> (u8, &[u8]) {
    input.split_first().map_or((0, input), |(mode, rest)| (*mode, rest))
}

/// Builds a fuzz input from a `mode` byte followed by `rest`.
#[must_use]
pub fn with_mode(mode: u8, rest: &[u8]) -> Vec<u8> {
    [&[mode], rest].concat()
}

/// Removes the quoted parts, which come from the input, from an error message, leaving the text that identifies the
/// kind of error.
///
/// # Panics
/// Panics if the message contains a control character other than a newline, which a terminal might interpret.
#[must_use]
pub fn unquoted(message: &str) -> String {
    assert!(!message.contains(|letter: char| letter.is_control() && letter != '\n'), "{message:?} is not plain text");
    message.split(['`', '"']).step_by(2).collect()
}

/// The configuration of a fuzz target.
pub struct Target<'a> {
    /// The target's name, which is also the name of its directory in `tests/sim/corpus`.
    pub name: &'a str,
    /// Number of inputs to generate under `cargo test`.
    pub runs: u64,
    /// Maximum input size in bytes. Larger inputs are truncated.
    pub bytes_max: usize,
    /// Valid inputs to start from, in addition to the corpus.
    pub seeds: Vec<Vec<u8>>,
}

/// Maximum number of interesting inputs that are kept for further mutation.
const POOL_SIZE_MAX: usize = 4_096;
/// Maximum number of inputs that one run adds to the corpus.
const WRITTEN_MAX: usize = 48;
/// Maximum number of attempts to minimize a failing input.
const SHRINK_MAX: usize = 2_000;
/// The average time per input, in microseconds, above which a fuzz target is marked as slow in its summary line. Most
/// targets take only a few microseconds.
const SLOW_MICROS: f64 = 50.0;

impl Target<'_> {
    /// Runs `test` on the corpus and on generated inputs. `test` returns one or more lines that describe how it
    /// interpreted the input.
    ///
    /// An input is kept for further mutation if it triggers new behaviour, which is any of these:
    ///
    /// - `test` returns a line that wasn't seen before, ignoring digits.
    /// - The input is the first to reach a coverage point (an instrumented branch in kv-core).
    /// - The input's hit count for a coverage point falls into a new power-of-two bucket.
    ///
    /// # Panics
    /// Panics if `test` panics.
    #[cfg(not(fuzzing))]
    pub fn run(self, test: impl Fn(&[u8]) -> String) {
        if let Some(path) = std::env::var_os("KV_FUZZ_INPUT") {
            let input = fs::read(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
            return println!("{}: {}", self.name, test(&input));
        }

        let began = cpu_seconds();
        let files = self.corpus();
        let mut kept = self.seeds.clone();
        kept.extend(files.iter().map(|(_, bytes)| bytes.clone()));
        let mut seen = Coverage::default();
        for (number, input) in kept.iter().enumerate() {
            let name = number.checked_sub(self.seeds.len()).map(|file| files[file].0.as_str());
            let output = self.check(&test, input, name.unwrap_or("a valid encoding"), 0);
            seen.find_new(&output, &points::take());
        }

        let runs = number_of("KV_FUZZ_RUNS").unwrap_or(self.runs);
        let seed = number_of("KV_FUZZ_SEED").unwrap_or(1);
        let mut random = fastrand::Rng::with_seed(seed ^ xxh3_64(self.name.as_bytes()));
        let mut written = 0;
        for run in 0..runs {
            let input = mutate(&kept, self.bytes_max, &mut random);
            let output = self.check(&test, &input, "a made-up input", run);
            if kept.len() < POOL_SIZE_MAX
                && let Some(new_behaviour) = seen.find_new(&output, &points::take())
            {
                if written < WRITTEN_MAX {
                    written += 1;
                    self.keep(&input, &new_behaviour);
                }
                kept.push(input);
            }
        }

        let bytes: usize = files.iter().map(|(_, bytes)| bytes.len()).sum();
        let seconds = cpu_seconds() - began;
        let micros = 1e6 * seconds / (runs as f64 + files.len() as f64 + self.seeds.len() as f64);
        println!(
            "fuzzed {}: {runs} runs in {seconds:.1} s of CPU, {micros:.1} us each{}; corpus {} files of {bytes} bytes; {} sentences and \
             {} counts of points: ok",
            self.name,
            if micros > SLOW_MICROS { " (a slow one)" } else { "" },
            files.len(),
            seen.lines.len(),
            seen.points.len()
        );
        assert!(seen.lines.len() > 1, "every input of {} comes to the same: the target tests nothing", self.name);
    }

    /// Runs `test` on inputs generated by libFuzzer, which exits the process when its time limit expires.
    #[cfg(fuzzing)]
    pub fn run(self, test: impl Fn(&[u8]) -> String) {
        // libFuzzer reads its initial inputs from the working directory, and adds those that reach new code.
        let directory = output_directory().join(self.name).join("corpus");
        fs::create_dir_all(&directory).expect("the directory target can be written to");
        std::env::set_current_dir(&directory).expect("it was just made");
        for input in self.seeds.iter().chain(self.corpus().iter().map(|(_, bytes)| bytes)) {
            fs::write(format!("{:016x}", xxh3_64(input)), input).expect("the directory target can be written to");
        }

        let location = bolero::TargetLocation {
            package_name: env!("CARGO_PKG_NAME"),
            manifest_dir: env!("CARGO_MANIFEST_DIR"),
            module_path: module_path!(),
            file: file!(),
            line: line!(),
            item_path: module_path!(),
            test_name: Some(self.name.to_owned()),
        };
        let test = AssertUnwindSafe(test);
        bolero::test(location).for_each(move |input: &[u8]| {
            let input = &input[..input.len().min(self.bytes_max)];
            let _output = test(input);
        });
    }

    /// Like [`Self::run`], but for text inputs. For each input, also calls `test` on a copy in which one number is
    /// replaced by a huge value, because a fuzzer would rarely produce the 20 digits needed to cause an overflow.
    pub fn run_on_text(self, test: impl Fn(&[u8]) -> String) {
        self.run(|input| {
            let output = test(input);
            if let Some(huge) = with_huge_number(input) {
                test(&huge);
            }
            output
        });
    }

    /// Returns the name and contents of each file in the target's corpus, sorted by name.
    fn corpus(&self) -> Vec<(String, Vec<u8>)> {
        let Ok(directory) = fs::read_dir(self.directory()) else { return Vec::new() };
        let mut files: Vec<_> = directory
            .filter_map(|file| {
                let file = file.ok()?;
                Some((file.file_name().into_string().ok()?, fs::read(file.path()).ok()?))
            })
            .collect();
        files.sort();
        files
    }

    fn directory(&self) -> PathBuf {
        PathBuf::from(concat!(env!("CARGO_MANIFEST_DIR"), "/../sim/corpus")).join(self.name)
    }

    fn check(&self, test: &impl Fn(&[u8]) -> String, input: &[u8], what: &str, run: u64) -> String {
        // Discard the coverage points that the target reached during its setup.
        let _ = points::take();
        let tried = |input: &[u8]| catch_unwind(AssertUnwindSafe(|| test(input)));
        tried(input).unwrap_or_else(|panic| {
            let small = shrink(input.to_vec(), |input| tried(input).is_err());
            let directory = output_directory();
            let path = directory.join(format!("{}-{:016x}", self.name, xxh3_64(&small)));
            let written = fs::create_dir_all(&directory).and_then(|()| fs::write(&path, &small));
            println!(
                "fuzzed {}: FAILED after {run} runs on {what} of {} bytes; made smaller, {} bytes: {written:?} {}",
                self.name,
                input.len(),
                small.len(),
                path.display()
            );
            resume_unwind(panic)
        })
    }

    fn keep(&self, input: &[u8], new_behaviour: &str) {
        if std::env::var_os("KV_FUZZ_KEEP").is_none() {
            return;
        }
        let words: String = new_behaviour.chars().map(|c| if c.is_ascii_alphabetic() { c } else { ' ' }).collect();
        let words: Vec<_> = words.split_whitespace().take(8).collect();
        let name = format!("{}-{:08x}", words.join("-"), xxh3_64(input) as u32);
        let written = fs::create_dir_all(self.directory()).and_then(|()| fs::write(self.directory().join(name), input));
        written.expect("the corpus can be written to");
    }
}

/// Replaces one decimal number in `input` with the maximum value of an integer type, or returns `None` if there is no
/// number. The number and the type are chosen based on the input's hash, so that failures are reproducible.
fn with_huge_number(input: &[u8]) -> Option<Vec<u8>> {
    let mut random = fastrand::Rng::with_seed(xxh3_64(input));
    let huge = random.choice([u64::MAX, i64::MAX as u64, u32::MAX.into()])?.to_string();

    let mut words: Vec<_> = input.chunk_by(|one, next| one.is_ascii_digit() == next.is_ascii_digit()).collect();
    let numbers: Vec<_> = words.iter_mut().filter(|word| word[0].is_ascii_digit()).collect();
    *random.choice(numbers)? = huge.as_bytes();
    Some(words.concat())
}

/// Returns the directory for failing inputs and for the inputs that libFuzzer discovers.
fn output_directory() -> PathBuf {
    PathBuf::from(concat!(env!("CARGO_MANIFEST_DIR"), "/../../target/fuzzing"))
}

/// The behaviours that the fuzz inputs have triggered so far: the fuzz target's distinct output lines, and the coverage
/// points (instrumented branches) that were reached.
#[derive(Default)]
struct Coverage {
    lines: BTreeSet<u64>,
    /// The coverage points (instrumented branches in kv-core) that fuzz inputs reached. Each is paired with a hit count
    /// bucket: the base-2 logarithm of how often one input hit the point.
    points: BTreeSet<(Point, u32)>,
}

impl Coverage {
    /// Records the output and the coverage counts of one fuzz input. Returns a label if the input triggered new
    /// behaviour, which is either of these:
    ///
    /// - An output line that wasn't seen before, ignoring digits. The label is that line.
    /// - A hit count for a coverage point that falls into a new power-of-two bucket. The label is the point's name.
    fn find_new(&mut self, output: &str, counts: &Counts) -> Option<String> {
        let mut new_behaviour = None;
        for point in Point::ALL {
            let count = counts.of(*point);
            if count > 0 && self.points.insert((*point, count.ilog2())) {
                new_behaviour = Some(point.name().to_owned());
            }
        }
        for line in output.lines() {
            if self.lines.insert(hash_without_digits(line)) {
                new_behaviour = Some(line.to_owned());
            }
        }
        new_behaviour
    }
}

/// Hashes an output line, ignoring its digits, so that lines that only differ in numbers have the same hash.
fn hash_without_digits(output: &str) -> u64 {
    let words: Vec<u8> = output.bytes().filter(|byte| !byte.is_ascii_digit()).collect();
    xxh3_64(&words)
}

/// Returns the current thread's CPU time in seconds. Unlike wall clock time, it doesn't make a target look slow on a
/// busy machine.
fn cpu_seconds() -> f64 {
    let used = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
    used.tv_sec as f64 + used.tv_nsec as f64 / 1e9
}

fn number_of(variable: &str) -> Option<u64> {
    let text = std::env::var(variable).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{variable} is {text:?}, which is no number")))
}

/// Minimizes a failing input by removing progressively smaller chunks, as long as it still fails.
fn shrink(mut input: Vec<u8>, fails: impl Fn(&[u8]) -> bool) -> Vec<u8> {
    let mut piece = input.len() / 2;
    let mut tries = 0;
    while piece > 0 && tries < SHRINK_MAX {
        let mut at = 0;
        while at < input.len() && tries < SHRINK_MAX {
            let end = input.len().min(at + piece);
            let smaller = [&input[..at], &input[end..]].concat();
            tries += 1;
            if fails(&smaller) { input = smaller } else { at = end }
        }
        piece /= 2;
    }
    input
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_counts_as_new_coverage_only_once() {
        let mut seen = Coverage::default();
        let none = Counts::default();
        assert_eq!(seen.find_new("one\ntwo 1", &none).as_deref(), Some("two 1"));
        assert_eq!(seen.find_new("two 2", &none), None);
        assert_eq!(seen.find_new("two 2\nthree", &none).as_deref(), Some("three"));
    }

    #[test]
    fn a_bug_behind_three_bytes_is_found_and_minimized() {
        let test = |input: &[u8]| {
            let at = input.windows(3).position(|three| three == [0x80, 0x00, 0xff]);
            assert!(at.is_none(), "the bug");
            format!("{}", input.first().copied().unwrap_or_default() / 64)
        };
        let target = Target { name: "example", runs: 0, bytes_max: 100, seeds: vec![b"plain text".to_vec()] };
        let mut random = fastrand::Rng::with_seed(1);
        let mut kept = target.seeds.clone();
        let found = (0..2_000_000).find_map(|_| {
            let input = mutate(&kept, target.bytes_max, &mut random);
            if kept.len() < 100 {
                kept.push(input.clone());
            }
            catch_unwind(|| test(&input)).is_err().then_some(input)
        });
        let small = shrink(found.expect("it is found"), |input| catch_unwind(|| test(input)).is_err());
        assert_eq!(small, [0x80, 0x00, 0xff]);
    }

    #[test]
    fn a_number_of_a_text_becomes_huge() {
        let huge = String::from_utf8(with_huge_number(b"at 12 s").unwrap()).unwrap();
        let number: u64 = huge["at ".len()..].strip_suffix(" s").unwrap().parse().unwrap();
        assert!(number >= u32::MAX.into());
        assert_eq!(with_huge_number(b"no number"), None);
    }

    #[test]
    fn lines_that_differ_only_in_digits_hash_equally() {
        assert_eq!(hash_without_digits("byte 3 of 7"), hash_without_digits("byte 44 of 8"));
        assert_ne!(hash_without_digits("byte 3"), hash_without_digits("bit 3"));
    }
}
