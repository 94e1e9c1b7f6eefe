//! Runs the commands of a story, and collects their output as named samples. A sample never contains a secret.

use std::time::{Duration, Instant};

use super::blocks::SampleBlock;
use super::host::Host;
use super::terminal::run_on_terminal;
use super::wording::wording;
use crate::kit::s3::SECRET_KEY;
use crate::kit::{TOKEN, eventually_or};

/// How long the output of a read-only command must stay the same, if no page has the expected wording.
const STABLE_INTERVAL: Duration = Duration::from_secs(1);
/// How long the read-only commands of a story may differ from their pages, in total.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(40);

pub struct Sample {
    pub name: &'static str,
    command: String,
    output: String,
}

impl Sample {
    pub fn text_for(&self, block: &SampleBlock) -> String {
        if block.shows_command { format!("$ {}\n{}", self.command, self.output) } else { self.output.clone() }
    }

    pub fn matches(&self, block: &SampleBlock) -> bool {
        wording(&self.text_for(block)) == wording(&block.text)
    }

    /// Checks the wording of each of `blocks` that shows this sample.
    pub fn matches_all(&self, blocks: &[SampleBlock]) -> bool {
        blocks.iter().filter(|block| block.name == self.name).all(|block| self.matches(block))
    }
}

pub struct Recorder<'a> {
    expected: &'a [SampleBlock],
    samples: Vec<Sample>,
    /// The part of [`SETTLE_TIMEOUT`] that has not been used.
    time_left: Duration,
}

impl<'a> Recorder<'a> {
    pub fn new(expected: &'a [SampleBlock]) -> Self {
        Self { expected, samples: Vec::new(), time_left: SETTLE_TIMEOUT }
    }

    /// Runs a command once, answers its prompt with yes, and asserts that it succeeds.
    #[track_caller]
    pub fn record(&mut self, name: &'static str, host: &Host, command: &str) {
        let ran = run_on_terminal(host, command);
        assert_eq!(ran.code, Some(0), "{command}\n{}", ran.screen);
        self.add(Sample { name, command: command.to_owned(), output: ran.screen });
    }

    /// Repeats a read-only command until it succeeds and its output has settled.
    #[track_caller]
    pub fn observe(&mut self, name: &'static str, host: &Host, command: &str) {
        self.observe_exit(name, host, command, 0);
    }

    /// Repeats a read-only command until it exits with `code` and its output has settled.
    #[track_caller]
    pub fn observe_exit(&mut self, name: &'static str, host: &Host, command: &str, code: i32) {
        let run_command = || {
            let describe = || format!("exit code {code} of `{command}`:\n{}", run_on_terminal(host, command).screen);
            let ran =
                eventually_or(describe, || Some(run_on_terminal(host, command)).filter(|ran| ran.code == Some(code)));
            Sample { name, command: command.to_owned(), output: ran.screen }
        };
        let is_expected = self.expected.iter().any(|block| block.name == name);

        let mut sample = run_command();
        let mut is_settled = is_expected && sample.matches_all(self.expected);
        while !is_settled && !self.time_left.is_zero() {
            let begun = Instant::now();
            std::thread::sleep(STABLE_INTERVAL);
            let previous = std::mem::replace(&mut sample, run_command());

            is_settled = if is_expected {
                sample.matches_all(self.expected)
            } else {
                wording(&previous.output) == wording(&sample.output)
            };
            if !is_settled {
                self.time_left = self.time_left.saturating_sub(begun.elapsed());
            }
        }
        self.add(sample);
    }

    fn add(&mut self, sample: Sample) {
        for secret in [TOKEN, SECRET_KEY, "::server:", "PRIVATE KEY"] {
            assert!(!sample.output.contains(secret), "the sample {} contains a secret", sample.name);
        }
        println!("==== {}\n$ {}\n{}", sample.name, sample.command, sample.output);
        self.samples.push(sample);
    }

    pub fn into_samples(self) -> Vec<Sample> {
        self.samples
    }
}
