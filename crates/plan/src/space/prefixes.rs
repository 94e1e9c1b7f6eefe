//! Adds up figures for every level of the key hierarchy, in a table of fixed size.
//!
//! If the table is full, it forgets its lightest prefixes. A prefix that matters stays in the table, but may lack what
//! was counted before it mattered.

use std::collections::HashMap;

const MAX_PREFIXES: usize = 2048;
const MAX_DEPTH: usize = 10;
/// Only this many bytes at the start of a key are used.
pub(super) const MAX_PREFIX_BYTES: usize = 200;

/// The figures that are kept for each prefix.
pub trait PrefixFigures: Clone + Default {
    fn add(&mut self, other: &Self);
    /// Returns two measures of importance. A prefix is kept if it ranks high in either.
    fn weights(&self) -> [u64; 2];
}

/// Returns the prefixes of `key`, shortest first. Each ends with a slash or, if the key has no directory, with another
/// common separator or before the first digit.
pub fn prefixes_of(key: &[u8]) -> impl Iterator<Item = &[u8]> {
    let key = &key[..key.len().min(MAX_PREFIX_BYTES)];
    let rest = key.get(1..).unwrap_or_default();
    let separators: &[u8] = if rest.contains(&b'/') { b"/" } else { b":.-_" };
    let mut ends = (2..).zip(rest).filter(|(_, byte)| separators.contains(byte)).map(|(end, _)| end).peekable();
    let stem = ends.peek().is_none().then(|| key.iter().position(u8::is_ascii_digit)).flatten();
    ends.chain(stem.filter(|end| *end > 1)).take(MAX_DEPTH).map(|end| &key[..end])
}

/// Figures by prefix. The figures of a prefix include the figures of its descendants.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PrefixTable<T>(HashMap<Box<[u8]>, T>);

impl<T: PrefixFigures> PrefixTable<T> {
    /// Adds `figures` to exactly this prefix.
    pub fn add(&mut self, prefix: &[u8], figures: &T) {
        if let Some(known) = self.0.get_mut(prefix) {
            return known.add(figures);
        }
        if self.0.len() >= MAX_PREFIXES {
            self.keep_heaviest(MAX_PREFIXES / 2);
        }
        self.0.insert(prefix.into(), figures.clone());
    }

    pub(super) fn get(&self, prefix: &[u8]) -> Option<&T> {
        self.0.get(prefix)
    }

    pub(super) fn merge(&mut self, other: &Self) {
        for (prefix, figures) in &other.0 {
            self.add(prefix, figures);
        }
    }

    /// Keeps at most `count` prefixes, and releases the memory of the rest.
    pub(super) fn shrink_to(&mut self, count: usize) {
        self.keep_heaviest(count);
        self.0.shrink_to_fit();
    }

    fn keep_heaviest(&mut self, count: usize) {
        if self.0.len() <= count {
            return;
        }
        let limits = [0, 1].map(|kind| {
            let mut weights: Vec<u64> = self.0.values().map(|figures| figures.weights()[kind]).collect();
            *weights.select_nth_unstable_by(count / 2, |one, other| other.cmp(one)).1
        });
        self.0.retain(|_, figures| figures.weights().iter().zip(&limits).any(|(weight, limit)| weight > limit));
    }

    /// Finds the largest prefix, and descends for as long as two thirds of it remain.
    pub fn dominant(&self, measure: impl Fn(&T) -> u64) -> Option<(&[u8], &T)> {
        let all = || self.0.iter().map(|(prefix, figures)| (&**prefix, figures));
        let candidates = all().filter(|(_, figures)| measure(figures) > 0);
        let (top, most) = candidates.max_by_key(|(prefix, figures)| (measure(figures), *prefix))?;
        all()
            .filter(|(prefix, figures)| prefix.starts_with(top) && measure(figures) >= measure(most) / 3 * 2)
            .max_by_key(|(prefix, _)| (prefix.len(), *prefix))
    }

    #[cfg(test)]
    pub(super) fn count(&self) -> usize {
        self.0.len()
    }
}
