//! Reports retired data that has writes missing from the cluster. Only an operator may delete it.

use std::path::Path;

use quorate_base::error::{ActionCondition, Advice, ErrorCode};
use quorate_base::shell;

use crate::command::CliInvocation;
use crate::condition::{HealthCondition, HealthProblem, problem};
use crate::etcd_advisories::SecurityWarning;
use crate::health::facts::ServerFacts;
use crate::restore::lacking;

/// Reports the writes that nobody has chosen to discard.
pub(super) fn problems(seen: &ServerFacts) -> impl Iterator<Item = HealthProblem> + '_ {
    seen.kept.iter().map(|(path, writes)| {
        let old = &path.to_string_lossy();
        let invocation = &seen.invocation;
        let save = invocation.action(&["etcd-snapshot", "save"]);
        let diff = invocation.action(&["etcd-snapshot", "diff", "latest", old]);
        let copy =
            invocation.action(&["etcd-snapshot", "copy-back", old, "--lost-writes"]).when(ActionCondition::KeysWanted);
        let delete = invocation.action(&["space", "--delete-old", old]).when(ActionCondition::LossAccepted);

        let text = format!(
            "see which keys differ (+ marks keys that are only in the old data): {save} && {diff}. To list the keys \
             that those writes have created, and copy them back: {copy}. Neither command covers changes to users and \
             roles. If you are sure that you will never return to the old data, delete it: {delete}"
        );
        let next = Advice::new(text, [save, diff, copy, delete]);
        let message =
            format!("{} contains {} missing from the data that replaced it", path.display(), lacking(*writes));
        problem(HealthCondition::Degraded, ErrorCode::WritesNotInCluster, message, next)
    })
}

/// Returns the note for the retired data at `path`, whose `writes` an operator has discarded with an undo.
#[must_use]
pub fn undone_writes_warning(path: &Path, writes: u64, invocation: &CliInvocation) -> SecurityWarning {
    let old = shell::quote_path(path);
    SecurityWarning {
        code: ErrorCode::WritesNotInCluster,
        message: format!(
            "an undo has discarded {}, so {} is never deleted automatically",
            lacking(writes),
            path.display()
        ),
        next: format!(
            "to list the keys that those writes have created, and copy them back: {}. To delete the old data: {}",
            invocation.command(&format!("etcd-snapshot copy-back {old} --lost-writes")),
            invocation.delete_old(&old)
        ),
    }
}
