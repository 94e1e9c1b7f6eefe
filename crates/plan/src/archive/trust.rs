//! Decides which files in an archive count, given what their signatures show, and when the other files are deleted.
//!
//! `crate::authenticity` decides whether signatures are enforced. A file that does not count is left out of the index,
//! so no other decision ever sees it.

use std::collections::HashMap;

use crate::archive::index::ArchiveIndex;
use crate::archive::name::Timeline;
use crate::authenticity::SignatureState;

/// How long a server may go on signing with the previous token after another server has started to use the new token.
pub const ROTATION_GRACE_MS: u64 = 600_000;

/// What a segment or a base claims about itself, and whether its signature supports that.
#[derive(Clone, Copy, Debug)]
pub struct SignedFile<'a> {
    pub timeline: &'a Timeline,
    /// The last revision in the file.
    pub revision: i64,
    /// When etcd had reached `revision`, in Unix milliseconds.
    pub time_ms: u64,
    pub is_segment: bool,
    pub signature: SignatureState,
}

impl SignedFile<'_> {
    fn position(&self) -> (u32, i64) {
        (self.timeline.number, self.revision)
    }
}

/// Returns the reason to ignore each file while signatures are enforced, or `None` for a file that counts.
///
/// A token is often rotated because it has leaked, and whoever has it can claim any time. A former token therefore only
/// vouches for the time and for the revisions up to shortly after the current token was first used.
#[must_use]
pub fn reasons_to_ignore(all: &[SignedFile<'_>]) -> Vec<Option<&'static str>> {
    let current = || all.iter().filter(|file| file.signature == SignatureState::Current);
    let last_ms = current().map(|file| file.time_ms).min().unwrap_or(u64::MAX).saturating_add(ROTATION_GRACE_MS);

    let mut last_positions: HashMap<&str, (u32, i64)> = HashMap::new();
    let mut segments: Vec<&SignedFile<'_>> = current().filter(|file| file.is_segment).collect();
    segments.sort_by_key(|segment| segment.time_ms);
    for segment in segments {
        let last = last_positions.entry(&segment.timeline.cluster_id).or_insert(segment.position());
        if segment.time_ms <= last_ms {
            *last = segment.position().max(*last);
        }
    }

    // Only some of the segments may have been listed, but the manifests always are.
    for base in current().filter(|file| !file.is_segment && file.time_ms > last_ms) {
        let last = last_positions.entry(&base.timeline.cluster_id).or_insert(base.position());
        *last = base.position().min(*last);
    }

    let reason = |file: &SignedFile<'_>| {
        let is_ahead = |last: &(u32, i64)| file.position() > *last;
        let is_late = || file.time_ms > last_ms || last_positions.get(&*file.timeline.cluster_id).is_some_and(is_ahead);
        match file.signature {
            SignatureState::Former if is_late() => Some("it is signed with a token that had already been rotated"),
            signature => signature.doubt(),
        }
    };
    all.iter().map(reason).collect()
}

/// Returns the files in `ignored` that can be deleted. They may be genuine, so they stay until they are older than both
/// `cutoff_ms` and a base in `trusted`.
#[must_use]
pub fn expired(mut ignored: ArchiveIndex, trusted: &ArchiveIndex, cutoff_ms: u64) -> ArchiveIndex {
    let limit_ms = trusted.bases.iter().map(|base| base.created_ms).max().unwrap_or(0).min(cutoff_ms);
    ignored.segments.retain(|segment| segment.name.last_ms < limit_ms);
    ignored.bases.retain(|base| base.is_archive_base && base.created_ms < limit_ms);
    ignored
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::archive::fixtures::{index, ms, timeline};
    use crate::authenticity::SignatureState::{Current, Former, Invalid, UnknownKey, Unsigned};

    fn segment(timeline: &Timeline, revision: i64, second: i64, signature: SignatureState) -> SignedFile<'_> {
        SignedFile { timeline, revision, time_ms: ms(second), is_segment: true, signature }
    }

    #[test]
    fn a_former_token_only_vouches_for_the_history_before_the_rotation() {
        let (own, later, other) = (timeline(), timeline().next(), Timeline::first("b"));
        let current = [(20, 1000), (30, 1100), (90, 9000)].map(|(last, second)| segment(&own, last, second, Current));
        for (file, counts) in [
            (segment(&own, 10, 900, Former), true),
            (segment(&own, 25, 1050, Former), true),
            (segment(&other, 500, 900, Former), true),
            (segment(&own, 40, 900, Former), false),
            (segment(&later, 10, 900, Former), false),
            (segment(&other, 10, 2000, Former), false),
            (segment(&own, 10, 900, Unsigned), false),
        ] {
            let reasons = reasons_to_ignore(&[&current[..], &[file]].concat());
            assert_eq!(reasons.iter().map(Option::is_none).collect::<Vec<_>>(), [true, true, true, counts], "{file:?}");
        }
        assert_eq!(reasons_to_ignore(&[segment(&own, 40, 9000, Former)]), [None]);
    }

    #[test]
    fn the_manifests_date_a_rotation_if_its_segments_are_not_listed() {
        let own = timeline();
        let base = |revision, second| SignedFile { is_segment: false, ..segment(&own, revision, second, Current) };
        let known = [base(20, 1000), base(50, 5000), segment(&own, 90, 9000, Current)];
        let counts = |file| reasons_to_ignore(&[&known[..], &[file]].concat())[3].is_none();
        assert!(counts(segment(&own, 25, 1050, Former)));
        assert!(!counts(segment(&own, 25, 2000, Former)) && !counts(segment(&own, 60, 900, Former)));
    }

    #[test]
    fn ignored_files_stay_for_the_retention_period_and_until_a_base_replaces_them() {
        let ignored = index(&[1, 15], &[(2, 9), (10, 19)]);
        for (bases, cutoff, expected) in [
            (&[][..], 99, index(&[], &[])),
            (&[50], 5, index(&[1], &[])),
            (&[12], 99, index(&[1], &[(2, 9)])),
            (&[50], 99, ignored.clone()),
        ] {
            assert_eq!(expired(ignored.clone(), &index(bases, &[]), ms(cutoff)), expected, "{bases:?} {cutoff}");
        }
    }

    proptest! {
        #[test]
        fn files_without_a_valid_signature_never_affect_other_files(
            files in prop::collection::vec(
                (1i64..50, 0i64..3000, prop::sample::select(vec![Current, Former, Unsigned, UnknownKey, Invalid])),
                0..20,
            ),
        ) {
            let timeline = timeline();
            let all: Vec<_> = files.iter().map(|&(last, second, state)| segment(&timeline, last, second, state)).collect();
            let (valid, invalid): (Vec<_>, Vec<_>) =
                all.iter().zip(reasons_to_ignore(&all)).partition(|(file, _)| file.signature.is_valid());
            let (valid, reasons): (Vec<SignedFile<'_>>, Vec<_>) = valid.into_iter().unzip();
            prop_assert!(invalid.iter().all(|(_, why)| why.is_some()));
            prop_assert_eq!(reasons, reasons_to_ignore(&valid));
        }
    }
}
