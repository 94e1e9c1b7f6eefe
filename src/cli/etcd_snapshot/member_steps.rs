//! Writes the steps that put restored data directories into an external etcd, and the steps that undo this.

use std::fmt::Write as _;
use std::path::Path;

use quorate_base::shell;
use quorate_base::text::escape_control;
use quorate_plan::suspect_folder::SuspectFolder;

/// What the steps need to know about a restore.
pub(super) struct MemberSteps<'a> {
    /// The absolute path of the directory that has a subdirectory for each member.
    pub out: &'a Path,
    pub members: &'a [String],
    /// The new cluster ID, which makes the names of the old directories unique.
    pub cluster_id: u64,
    pub is_kubernetes: bool,
    /// The steps for the host files, if the backup has any.
    pub host_files: Option<&'a str>,
    /// The folder that the data is from, if it was read as it was at an earlier time.
    pub suspect: Option<&'a SuspectFolder>,
}

impl MemberSteps<'_> {
    /// Returns the steps as text. Each command is on its own line, indented by six spaces.
    pub(super) fn render(&self) -> String {
        let tag = format!("{:016x}", self.cluster_id);
        let old = format!("\"$DATA/member.before-{tag}\"");
        let rejected = format!("\"$DATA/member.restored-{tag}\"");

        let (stop, start) = if self.is_kubernetes {
            (
                "stop the controllers, the API server and etcd. With kubeadm,\n   move all four manifests from \
                 /etc/kubernetes/manifests to /etc/kubernetes, and\n   wait until their containers have stopped. On a \
                 new machine, stop the kubelet,\n   and put the host files in place",
                "Then start the API servers, and the controllers last. With\n   kubeadm, move the manifests back, and \
                 restart the kubelet on every node.\n   For k3s, RKE2 or Talos, use `quorate etcd-snapshot export --bump-revision`\n   \
                 instead of these steps.",
            )
        } else {
            ("stop etcd's clients and then etcd", "Then start its clients.")
        };

        let mut text = self.suspect.map_or_else(String::new, |folder| {
            format!(
                "{} may have forged backups. Before you begin, set another\netcd-s3-folder in every service and job \
                 that backs up this etcd.\n\n",
                escape_control(&folder.url())
            )
        });

        let _ = write!(
            text,
            "1. On ALL members, {stop}.\n\
             2. Copy each member's directory to the same path on its machine.\n\
             3. On each member, set DATA to etcd's --data-dir, such as DATA=/var/lib/etcd.\n   \
             Then run that member's command, which keeps the current data.\n"
        );

        for name in self.members {
            let restored = shell::quote_path(&self.out.join(name).join("member"));
            let _ = writeln!(
                text,
                "   On {name}:\n      mkdir -p \"${{DATA:?}}/member\" && mv -T \"$DATA/member\" {old} && \
                 cp -a {restored} \"$DATA/\" && chown -R --reference=\"$DATA\" \"$DATA/member\" && sync"
            );
        }

        let _ = write!(
            text,
            "4. Start etcd on these members with its usual flags, but without\n   --force-new-cluster. {start}\n   \
             Any member that is not listed in step 3 must stay stopped, because it\n   would serve the old data.\n\n\
             To go back, repeat step 1, run this on each member, and repeat step 4:\n      \
             mv -T \"${{DATA:?}}/member\" {rejected} && mv -T {old} \"$DATA/member\"\n"
        );

        if let Some(steps) = self.host_files {
            text += "\n";
            text += steps;
        } else if self.is_kubernetes {
            text += "\nNo host files were recovered, and the snapshot does not contain\n/etc/kubernetes/pki or the \
                     configuration for encryption at rest. On new\nmachines, restore those from your own backup.\n";
        }
        text
    }
}
