//! Describes what `copy-back` has written, or what its dry run would write.

use quorate_api::copy_back::CopyBackSummary;
use quorate_base::text::{escape_control, format_bytes, plural};

use crate::cli::etcd_snapshot::sentences::format_sentence;

/// Describes a complete copy or a dry run. The first line has the number of keys that are written.
pub(super) fn describe(summary: &CopyBackSummary, is_verbose: bool) -> String {
    let written = summary.copied + summary.overwritten;
    let keys = plural(written, "key");
    let size = format_bytes(summary.bytes);
    let overwriting = match summary.overwritten {
        0 => String::new(),
        count => format!(", overwriting {}", plural(count, "existing key")),
    };

    let mut text = format_sentence(&match written {
        0 => "There is nothing to copy back".to_owned(),
        _ if summary.dry_run => format!("Without --dry-run, this would copy {keys} back ({size}){overwriting}"),
        _ => format!("Copied {keys} back ({size}){overwriting}"),
    });

    if summary.existing > 0 {
        let verb = if summary.dry_run { "It would skip" } else { "Skipped" };
        text += &format_sentence(&format!("{verb} {}", plural(summary.existing, "existing key")));
    }
    if is_verbose {
        let selected = plural(summary.keys, "key");
        text += &format_sentence(&format!("The selection matches {selected} in {}", escape_control(&summary.snapshot)));
    }
    text
}

/// Returns the note about `count` keys that are left out because of their leases, or nothing if there are none.
pub(super) fn leased_note(count: usize) -> String {
    if count == 0 { String::new() } else { format!("This leaves out {} with a lease.\n", plural(count, "key")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn result_comes_first_and_a_dry_run_claims_no_write() {
        let summary =
            CopyBackSummary { copied: 2, overwritten: 1, existing: 4, bytes: 9, ..CopyBackSummary::default() };
        assert_eq!(
            describe(&summary, false),
            "Copied 3 keys back (9 B), overwriting 1 existing key.\nSkipped 4 existing keys.\n"
        );

        let planned = describe(&CopyBackSummary { dry_run: true, snapshot: "monday".into(), ..summary }, true);
        assert!(planned.starts_with("Without --dry-run") && planned.contains("monday"), "{planned}");
        assert_eq!(describe(&CopyBackSummary::default(), false), "There is nothing to copy back.\n");
    }
}
