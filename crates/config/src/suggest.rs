//! Provides "did you mean" suggestions for misspelled names.
//!
//! A known name is suggested if it differs by a letter or two, or if it is the single closest name that adds a few
//! words (`etcd-s3-bucket` for `s3-bucket`). Differences in case, underscores and `camelCase` are ignored.
//!
//! A dangerous name, such as an option that deletes data or turns off a protection, is suggested only for a direct
//! misspelling, because a user may follow the suggestion without reading what it does.

/// Returns the name that the user probably meant by `wrong`.
#[must_use]
pub fn closest<'a>(wrong: &str, names: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    let wrong = kebab(wrong);
    let mut near: Option<(usize, &str)> = None;
    let mut wider: Option<(usize, &str)> = None;
    let mut is_tied = false;
    for name in names {
        if let Some(distance) = typo_distance(&wrong, name) {
            if near.is_none_or(|(least, _)| distance < least) {
                near = Some((distance, name));
            }
        } else if let Some(more) = extra_word_count(&wrong, name)
            && !is_destructive(name)
        {
            is_tied = wider.is_some_and(|(least, _)| least == more)
                || (is_tied && wider.is_some_and(|(least, _)| least < more));
            if wider.is_none_or(|(least, _)| more < least) {
                wider = Some((more, name));
            }
        }
    }

    let wider = if is_tied { None } else { wider };
    near.or(wider).map(|(_, name)| name)
}

/// Checks whether [`closest`] would suggest `name` for `wrong` if `name` were the only candidate.
#[must_use]
pub fn is_fair(wrong: &str, name: &str) -> bool {
    closest(wrong, std::iter::once(name)).is_some()
}

/// Checks whether an option, flag or subcommand destroys, exposes or disables something.
fn is_destructive(name: &str) -> bool {
    const DESTRUCTIVE: [&str; 17] = [
        "new-cluster",
        "restore-if-new",
        // The next two are etcd flags.
        "force-new-cluster",
        "unsafe-no-fsync",
        "undo-reset",
        "rejoin",
        "skip-hash-check",
        "no-pre-restore-snapshot",
        "force",
        "free",
        "delete",
        "prune",
        "release",
        "etcd-disable-snapshots",
        "etcd-s3-only",
        "etcd-s3-insecure",
        "etcd-s3-skip-ssl-verify",
    ];
    name.starts_with("cluster-reset")
        || DESTRUCTIVE.contains(&name)
        || DESTRUCTIVE.contains(&format!("etcd-{name}").as_str())
}

/// Returns the edit distance, counting transpositions, if it is small enough for a typo. The limit is two edits, and
/// less for short words.
fn typo_distance(wrong: &str, name: &str) -> Option<usize> {
    let most = match wrong.chars().count().min(name.chars().count()) {
        0..=2 => 0,
        3..=5 => 1,
        _ => 2,
    };
    Some(strsim::osa_distance(wrong, name)).filter(|distance| *distance <= most)
}

/// Returns the number of extra words in `name`, if it contains all the words of `wrong` in order and at most two more.
fn extra_word_count(wrong: &str, name: &str) -> Option<usize> {
    const MAX_DISTANCE: usize = 2;
    let mut words = name.split('-');
    let has_all = wrong.split('-').all(|word| words.any(|other| other == word));
    let more = name.split('-').count().checked_sub(wrong.split('-').count())?;
    (has_all && more <= MAX_DISTANCE).then_some(more)
}

/// Converts a name to kebab case. For example, both `backupConfig` and `BACKUP_CONFIG` become `backup-config`.
#[must_use]
pub fn kebab(text: &str) -> String {
    let mut kebab = String::new();
    let mut was_lower = false;
    for letter in text.chars() {
        if letter.is_uppercase() && was_lower {
            kebab.push('-');
        }
        was_lower = letter.is_lowercase() || letter.is_ascii_digit();
        kebab.extend(if letter == '_' { '-' } else { letter }.to_lowercase());
    }
    kebab
}

#[cfg(test)]
mod tests {
    use super::super::options::OPTIONS;
    use super::*;

    fn meant(wrong: &str) -> Option<&'static str> {
        closest(wrong, OPTIONS.iter().map(|spec| spec.name))
    }

    #[test]
    fn a_misspelt_name_finds_the_right_one() {
        for (wrong, right) in [
            ("data-dirr", "data-dir"),
            ("data_dir", "data-dir"),
            ("dataDir", "data-dir"),
            ("DATA_DIR", "data-dir"),
            ("etcd-args", "etcd-arg"),
            ("nodename", "node-name"),
            ("node-nmae", "node-name"),
            ("tls-sans", "tls-san"),
            ("etcd-quota-backend-byte", "etcd-quota-backend-bytes"),
            ("etcd-snapshot-schedule", "etcd-snapshot-schedule-cron"),
            ("s3-bucket", "etcd-s3-bucket"),
            ("snapshot-dir", "etcd-snapshot-dir"),
            ("cluster-rest", "cluster-reset"),
            ("cluster_reset_restore_path", "cluster-reset-restore-path"),
            ("new-clusters", "new-cluster"),
            ("etcd-s3-insecur", "etcd-s3-insecure"),
        ] {
            assert_eq!(meant(wrong), Some(right), "{wrong}");
        }
    }

    #[test]
    fn what_destroys_is_not_suggested_for_another_word() {
        for wrong in [
            "cluster-cidr",
            "cluster-dns",
            "cluster-domain",
            "cluster-name",
            "new",
            "reset",
            "restore-path",
            "new-node",
            "etcd-s3-insecure-skip-verify",
            "disable-snapshots",
            "etcd-disable",
            "s3-only",
            "skip-ssl-verify",
            "zzz",
            "",
            "-",
            // These are ambiguous, so there is no suggestion.
            "retention",
            "etcd-snapshot-cron",
            "etcd",
        ] {
            assert_eq!(meant(wrong), None, "{wrong}");
        }
        for (wrong, name) in [
            ("purge", "prune"),
            ("remove", "delete"),
            ("no-fsync", "unsafe-no-fsync"),
            ("new-cluster", "force-new-cluster"),
            ("cluster-init", "cluster-reset"),
            ("forced", "free"),
        ] {
            assert!(!is_fair(wrong, name), "{wrong}");
        }
        for (wrong, name) in [("pruen", "prune"), ("snapshot", "etcd-snapshot"), ("undo-rest", "undo-reset")] {
            assert!(is_fair(wrong, name), "{wrong}");
        }
    }
}
