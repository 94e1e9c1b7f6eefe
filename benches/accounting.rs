//! Measures the CPU time and the memory that counting writes by prefix needs, beside a map with one entry for each key.

#![allow(clippy::cast_precision_loss)]

use std::collections::HashMap;
use std::fs;
use std::hint::black_box;

use quorate_plan::space::forecast::{ForecastFacts, forecast};
use quorate_plan::space::series::{SizeReading, SpaceSeries};
use quorate_plan::space::traffic::{WriteCounter, WriteKind};

/// Each run has the same number of writes, so that only the number of distinct keys differs.
const WRITES: u64 = 3_000_000;
const WRITES_PER_SAMPLE: u64 = 5000;

fn cpu_nanos() -> f64 {
    fs::read_to_string("/proc/thread-self/schedstat").unwrap().split(' ').next().unwrap().parse().unwrap()
}

fn peak_mib() -> f64 {
    let status = fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
    line.trim().trim_end_matches(" kB").parse::<f64>().unwrap() / 1024.0
}

/// Creates, rewrites and deletes `keys` keys, each in its own directory. Returns the CPU time per write in µs.
fn measure(name: &str, keys: u64, mut count: impl FnMut(u64, String, WriteKind)) -> f64 {
    let began = cpu_nanos();
    for write in 0..WRITES {
        let kind = match write / keys % 3 {
            0 => WriteKind::Created,
            1 => WriteKind::Rewritten,
            _ => WriteKind::Deleted,
        };
        count(write, format!("/app/team-{}/sessions/{:032x}/data", write % 20, write % keys), kind);
    }
    let micros = (cpu_nanos() - began) / 1000.0 / WRITES as f64;
    println!("{name:<12}{keys:>8} keys: {micros:.2} µs of CPU time per write, peak RSS {:.1} MiB", peak_mib());
    micros
}

pub fn run() {
    let [_, ours] = [100_000, 1_000_000].map(|keys| {
        let (mut counter, mut series) = (WriteCounter::default(), SpaceSeries::default());
        measure("accounting", keys, |write, key, kind| {
            counter.count(key.as_bytes(), 256, kind);
            if write % WRITES_PER_SAMPLE == 0 {
                let (revision, size) = (write.cast_signed(), write * 400);
                series.push(
                    SizeReading { at_ms: write, revision, file: size, in_use: size },
                    counter.take(WRITES_PER_SAMPLE),
                );
                for reclaims_space in [false, true] {
                    black_box(forecast(&series, &ForecastFacts { quota: 2 << 30, reclaims_space }));
                }
            }
        })
    });
    let mut counts = HashMap::<String, u64>::new();
    let plain = measure("a plain map", 1_000_000, |_, key, _| *counts.entry(key).or_default() += 1);
    println!("accounting / a plain map: {:.2}   aim: at most 5 µs, and the same memory for both sizes", ours / plain);
}
