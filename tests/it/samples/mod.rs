//! Produces the samples of output in the README and the guides, by following their procedures on real servers.
//!
//! A page shows a sample in a `text` block below a comment such as `<!-- sample: status -->`. The test fails if the
//! block's wording differs from the real output. With `QUORATE_TEST_WRITE_PAGES=1`, it rewrites the blocks instead.

mod blocks;
mod host;
mod recorder;
mod stories;
mod terminal;
mod wording;

use std::collections::BTreeSet;
use std::fs;

use self::blocks::{SampleBlock, find_blocks, replace_blocks};
use self::host::Site;
use self::recorder::{Recorder, Sample};
use self::stories::{STORIES, Story};
use self::wording::wording;
use crate::pages::{pages, root};

/// How often a story runs before its samples count as outdated. On an overloaded machine, an election or a late upload
/// can add a sentence to one run, but outdated wording matches no run.
const MAX_RUNS: usize = 3;

#[test]
fn pages_show_real_output() {
    if !Site::is_supported() {
        return;
    }
    let is_writing = std::env::var_os("QUORATE_TEST_WRITE_PAGES").is_some();
    let mut paths = pages(&root().join("docs"));
    paths.push(root().join("README.md"));
    let read_blocks = || paths.iter().flat_map(|path| find_blocks(&fs::read_to_string(path).unwrap())).collect();

    let expected: Vec<SampleBlock> = if is_writing { Vec::new() } else { read_blocks() };
    let samples: Vec<Sample> = std::thread::scope(|scope| {
        let threads = STORIES.map(|story| {
            let expected = &expected;
            scope.spawn(move || collect_samples(story, expected))
        });
        threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
    });

    let mut problems = Vec::new();
    let mut unused: BTreeSet<&str> = samples.iter().map(|sample| sample.name).collect();
    assert_eq!(unused.len(), samples.len(), "two samples have the same name");
    for path in &paths {
        let mut page = fs::read_to_string(path).unwrap();
        let sample_for = |block: &SampleBlock| samples.iter().find(|sample| sample.name == block.name);
        if is_writing && !find_blocks(&page).is_empty() {
            page = replace_blocks(&page, |block| Some(sample_for(block)?.text_for(block)));
            fs::write(path, &page).unwrap();
        }

        for block in find_blocks(&page) {
            unused.remove(block.name.as_str());
            let place = format!("{}, sample {}", path.display(), block.name);
            match sample_for(&block) {
                None => problems.push(format!("{place}: no story records this sample")),
                Some(sample) if sample.matches(&block) => {}
                Some(sample) => {
                    let real = wording(&sample.text_for(&block));
                    problems.push(format!("{place}:\n  page: {}\n  real: {real}", wording(&block.text)));
                }
            }
        }
    }
    problems.extend(unused.iter().map(|name| format!("no page shows the sample {name}")));

    let remedy = "To update the samples, run: QUORATE_TEST_WRITE_PAGES=1 scripts/run_tests.py samples::";
    assert!(problems.is_empty(), "{}\n{remedy}", problems.join("\n"));
}

/// Runs a story until each of its samples has matched the `expected` blocks once, or [`MAX_RUNS`] is reached.
fn collect_samples(story: Story, expected: &[SampleBlock]) -> Vec<Sample> {
    let run_story = || {
        let mut recorder = Recorder::new(expected);
        story(&Site::new(), &mut recorder);
        recorder.into_samples()
    };

    let mut samples = run_story();
    for _ in 1..MAX_RUNS {
        if samples.iter().all(|sample| sample.matches_all(expected)) {
            break;
        }
        for (sample, repeated) in samples.iter_mut().zip(run_story()) {
            if !sample.matches_all(expected) {
                println!("the sample {} differed, so its story was repeated", sample.name);
                *sample = repeated;
            }
        }
    }
    samples
}
