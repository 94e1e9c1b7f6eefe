//! Decides which changes of etcd's version are safe, both for a member's data and for a running cluster.

use std::path::PathBuf;

use quorate_base::error::diagnostic;
use quorate_base::shell::quote;
use quorate_base::version::EtcdVersion;

use crate::membership::ListedMember;

/// How a version of etcd compares with the version that ran before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VersionStep {
    /// The minor version is unchanged, or is the next minor version.
    Allowed,
    /// An older minor version.
    Older,
    /// More than one minor version newer.
    TooNew,
}

/// Classifies the change from `before` to `next`. etcd can read data from its own minor version and the previous one,
/// so it must be upgraded one minor version at a time.
#[must_use]
pub fn step(before: EtcdVersion, next: EtcdVersion) -> VersionStep {
    if (next.major, next.minor) < (before.major, before.minor) {
        VersionStep::Older
    } else if next.major > before.major || next.minor > before.minor + 1 {
        VersionStep::TooNew
    } else {
        VersionStep::Allowed
    }
}

/// Returns the oldest patch release of the previous minor version from which a cluster may upgrade to `next`, or `None`
/// if any release will do. The values come from the upgrade guides in etcd-io/website.
#[must_use]
pub const fn min_version_before(next: EtcdVersion) -> Option<EtcdVersion> {
    match (next.major, next.minor) {
        // 3.5.26 repairs the member list in the database (content/en/blog/2025/zombie_members_upgrade.md). 3.6 relies
        // on that list, even when it joins a 3.5 cluster (upgrade_from_3.5_to_3.6_issue_followup.md in the same
        // directory).
        (3, 6) => Some(EtcdVersion::new(3, 5, 26)),
        // content/en/docs/v3.7/upgrades/upgrade_3_7.md
        (3, 7) => Some(EtcdVersion::new(3, 6, 11)),
        _ => None,
    }
}

/// Returns the patch release that must run before `next`, if `before` is older than that release.
fn required_patch_release(before: EtcdVersion, next: EtcdVersion) -> Option<EtcdVersion> {
    let is_next_minor = before.major == next.major && before.minor + 1 == next.minor;
    min_version_before(next).filter(|needed| is_next_minor && before < *needed)
}

/// Returns why a member that runs etcd `own` may not join a cluster that runs `cluster`, or `None` if it may.
#[must_use]
pub fn join_obstacle(cluster: EtcdVersion, own: EtcdVersion) -> Option<String> {
    if step(cluster, own) != VersionStep::Allowed {
        return Some("a member must not be older than its cluster, or more than one minor version newer".into());
    }
    let needed = required_patch_release(cluster, own)?;
    Some(format!(
        "before etcd {} can join, the cluster must run {needed} or a later {} release",
        own.minor_text(),
        needed.minor_text()
    ))
}

/// Describes each difference between the members `stored` in a database and the members `listed` by the cluster.
///
/// Up to 3.5, etcd keeps two member lists and uses the list in its log. From 3.6, it uses the list in the database,
/// which 3.5 did not always keep correct before 3.5.26 (etcd-io/etcd#19557 and pull request 20995).
#[must_use]
pub fn differences(stored: &[ListedMember], listed: &[ListedMember]) -> Vec<String> {
    let name = |member: &ListedMember| if member.name.is_empty() { member.id.clone() } else { member.name.clone() };
    let find = |all: &[ListedMember], id: &str| all.iter().find(|member| member.id == id).cloned();
    let removed = stored.iter().filter(|member| find(listed, &member.id).is_none());
    let removed = removed.map(|member| format!("{} was removed but is still in the database", name(member)));
    let other = listed.iter().filter_map(|member| match find(stored, &member.id) {
        None => Some(format!("{} is missing from the database", name(member))),
        Some(stored) if stored.is_learner != member.is_learner => {
            Some(format!("{} is still a learner in the database", name(member)))
        }
        Some(_) => None,
    });
    removed.chain(other).collect()
}

/// The facts about a member's data that determine which etcd versions may open it. Unknown facts keep their defaults.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DataVersionFacts {
    /// The number of members in the cluster.
    pub members: usize,
    /// The differences between etcd's two member lists, from [`differences`].
    pub differences: Vec<String>,
    /// The minor version of the database's storage format.
    pub storage_minor: Option<u32>,
    /// etcd's data directory, if etcd runs with `enable-v2` or has data from the v2 API.
    pub v2_data: Option<PathBuf>,
}

/// Why a change of etcd's version is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum VersionRefusal {
    /// The binary is older than the data.
    #[error("this data was last used by etcd {last}; etcd {binary} is older and cannot read it safely")]
    OlderThanData { last: EtcdVersion, binary: EtcdVersion },
    /// The binary is more than one minor version newer than the data.
    #[error(
        "this data was last used by etcd {last}; etcd {binary} is more than one minor version newer, and etcd must be \
         upgraded one minor version at a time"
    )]
    TooNew { last: EtcdVersion, binary: EtcdVersion },
    /// The member list in the database differs from the cluster's member list.
    #[error("etcd {binary} reads the member list from the database, and that list does not match the cluster: {}", differences.join("; "))]
    MembersDiffer { binary: EtcdVersion, differences: Vec<String> },
    /// The cluster must first run a later patch release of its current minor version.
    #[error("before upgrading to etcd {binary}, every member must run etcd {needed} or a later {} release; this \
     member runs {last}", needed.minor_text())]
    TooEarly { last: EtcdVersion, binary: EtcdVersion, needed: EtcdVersion },
    /// The new version would panic on data that was written through the v2 API.
    #[error("this server has v2 API data or runs etcd with `enable-v2`, and etcd {binary} does not start with v2 data")]
    V2Enabled { binary: EtcdVersion, dir: PathBuf },
    /// The members would span more than two minor versions, which etcd does not support.
    #[error(
        "{node} runs etcd {other}, and members must be at most one minor version apart, so {other} and {next} \
     cannot run together"
    )]
    FarApart { node: String, other: EtcdVersion, next: EtcdVersion },
    /// Members of the two versions would store different values for a new password. See [`changes_passwords`].
    #[error(
        "etcd authentication is enabled, so mixing {} and {} is unsafe: when a user's password is set, the {} members \
         store an empty password",
        last.minor_text(), next.minor_text(), last.minor_text()
    )]
    Authentication { last: EtcdVersion, next: EtcdVersion },
}

diagnostic! { VersionRefusal {
    Self::OlderThanData { last, binary } if last.minor >= 6 && last.minor == binary.minor + 1 => EtcdOlderThanData(
        { let last = last.minor_text();
        let wanted = binary.minor_text();
        format!(
        "run etcd {last} again, by correcting etcd-version or etcd-binary. To downgrade, prepare the data while etcd \
         {last} is running: quorate etcdctl downgrade enable {wanted}. Start etcd {wanted} once this check passes: \
         quorate upgrade-check --to {wanted}"
        ) }
    ),
    Self::OlderThanData { last, .. } => EtcdOlderThanData(
        "run etcd {} again: correct etcd-version, install that version, or set its path with --etcd-binary",
        last.minor_text()
    ),
    Self::MembersDiffer { binary, .. } => MembersDiffer(
        { let repairing = min_version_before(*binary).map_or_else(|| "3.5".into(), |needed| needed.to_string());
        format!(
        "if a member was added or removed in the last few seconds, try again. Otherwise, run etcd {repairing} or a \
         later 3.5 release on every server first, which repairs the database at startup"
        ) }
    ),
    Self::TooNew { last, .. } => EtcdTooNew("run etcd {}.{} first and wait until it is ready, then upgrade again", last.major, last.minor + 1),
    Self::TooEarly { needed, .. } => EtcdTooNew("run etcd {needed} or a later {} release on every server first", needed.minor_text()),
    Self::V2Enabled { dir, .. } => EtcdTooNew(
        "run etcd 3.5 without enable-v2 in etcd-arg first. If you do not need the v2 data, discard it: quorate \
         etcd snapshot-save --name=v3 && quorate etcd snapshot-restore --name=v3. To inspect it, stop one server \
         and use etcdutl from etcd {MIN_V2_CHECK_VERSION} or a later 3.5 release: etcdutl check v2store --data-dir {}",
        quote(&dir.to_string_lossy())
    ),
    Self::FarApart { node, other, next } if other.minor < next.minor => EtcdTooNew(
        "upgrade {node} to etcd {}.{} first", other.major, other.minor + 1
    ),
    Self::FarApart { node, other, .. } => EtcdOlderThanData("downgrade {node} to etcd {}.{} first", other.major, other.minor - 1),
    Self::Authentication { next, .. } => EtcdTooNew(
        "upgrade all servers at once. First stop every server: systemctl stop quorate-server. When all have stopped, \
         start each server with etcd {}: systemctl start quorate-server",
        next.minor_text()
    ),
}}

/// Returns true if the upgrade from `last` to `binary` removes support for the v2 API.
#[must_use]
pub const fn ends_v2(last: EtcdVersion, binary: EtcdVersion) -> bool {
    last.minor < 6 && binary.minor >= 6
}

/// From this version, `etcdutl` also finds v2 data in the WAL (see `content/en/docs/v3.6/upgrades/upgrade_3_6.md` in
/// etcd-io/website).
const MIN_V2_CHECK_VERSION: EtcdVersion = EtcdVersion::new(3, 5, 32);

/// Checks whether etcd `binary` may open data that etcd `last` used most recently.
///
/// etcd can read data from its own minor version and the previous one. From 3.6, it can also prepare its data for a
/// downgrade to the previous minor version.
///
/// # Errors
/// Fails if opening the data could damage the data or the cluster.
pub fn check(last: EtcdVersion, binary: EtcdVersion, data: &DataVersionFacts) -> Result<(), VersionRefusal> {
    match step(last, binary) {
        VersionStep::Allowed => {}
        VersionStep::Older => {
            let is_prepared =
                last.minor == binary.minor + 1 && data.storage_minor.is_some_and(|minor| minor <= binary.minor);
            return if is_prepared && last.minor >= 6 {
                Ok(())
            } else {
                Err(VersionRefusal::OlderThanData { last, binary })
            };
        }
        VersionStep::TooNew => return Err(VersionRefusal::TooNew { last, binary }),
    }

    if ends_v2(last, binary)
        && let Some(dir) = &data.v2_data
    {
        return Err(VersionRefusal::V2Enabled { binary, dir: dir.clone() });
    }
    if last.minor == 5 && binary.minor == 6 && !data.differences.is_empty() {
        return Err(VersionRefusal::MembersDiffer { binary, differences: data.differences.clone() });
    }

    match required_patch_release(last, binary) {
        Some(needed) if data.members > 1 => Err(VersionRefusal::TooEarly { last, binary, needed }),
        _ => Ok(()),
    }
}

/// The facts about a running cluster that determine whether a rolling upgrade is safe. Each member's data is checked
/// separately.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RollingUpgradeFacts {
    /// The number of members in the cluster.
    pub members: usize,
    /// True if etcd's authentication is enabled.
    pub has_authentication: bool,
    /// The node name and etcd version of each other member.
    pub others: Vec<(String, EtcdVersion)>,
}

/// Checks whether the members of a running cluster may change from `last` to `next` one at a time.
///
/// # Errors
/// Fails if `next` would not start, or if members of the two versions would apply the same request differently.
pub fn check_rolling(
    last: EtcdVersion,
    next: EtcdVersion,
    running: &RollingUpgradeFacts,
) -> Result<(), VersionRefusal> {
    let is_far =
        |(_, other): &&(String, EtcdVersion)| other.major != next.major || other.minor.abs_diff(next.minor) > 1;
    if let Some((node, other)) = running.others.iter().find(is_far) {
        return Err(VersionRefusal::FarApart { node: node.clone(), other: *other, next });
    }
    if changes_passwords(last, next) && running.has_authentication && running.members > 1 {
        return Err(VersionRefusal::Authentication { last, next });
    }
    Ok(())
}

/// Returns true if `last` and `next` store new passwords incompatibly, which rules out a rolling upgrade with
/// authentication.
///
/// From 3.5, etcd hashes a password before writing it to the log, and stores the hash in a new field. 3.4 ignores that
/// field and hashes the old field, which is empty. See `UserAdd` in etcd's `server/etcdserver/v3_server.go`
/// (`auth/store.go` in 3.4), and `content/en/docs/v3.5/upgrades/upgrade_3_5.md` in etcd-io/website.
#[must_use]
pub const fn changes_passwords(last: EtcdVersion, next: EtcdVersion) -> bool {
    last.minor < 5 && next.minor >= 5
}

#[cfg(test)]
mod tests {
    use quorate_base::error::{Diagnostic as _, ErrorCode};

    use super::*;

    #[test]
    fn versions_go_up_one_minor_at_a_time_and_down_where_etcd_has_prepared_it() {
        let of = |members, storage_minor| DataVersionFacts { members, storage_minor, ..DataVersionFacts::default() };
        let zombie = DataVersionFacts { differences: vec!["n4 was removed".into()], ..of(1, None) };
        for (last, binary, data, code) in [
            ("3.5.30", "3.5.16", of(3, None), None),
            ("3.5.30", "3.6.1", of(3, None), None),
            ("3.5.30", "3.4.23", of(1, Some(5)), Some(ErrorCode::EtcdOlderThanData)),
            ("3.5.30", "3.7.0", of(1, None), Some(ErrorCode::EtcdTooNew)),
            ("3.4.23", "3.5.30", of(3, None), None),
            ("3.5.25", "3.6.1", of(1, None), None),
            ("3.5.25", "3.6.1", of(3, None), Some(ErrorCode::EtcdTooNew)),
            ("3.5.30", "3.6.1", zombie.clone(), Some(ErrorCode::MembersDiffer)),
            ("3.5.16", "3.5.30", zombie, None),
            ("3.6.1", "3.5.30", of(3, Some(6)), Some(ErrorCode::EtcdOlderThanData)),
            ("3.6.1", "3.5.30", of(3, None), Some(ErrorCode::EtcdOlderThanData)),
            ("3.6.1", "3.5.30", of(3, Some(5)), None),
            ("3.7.0", "3.5.30", of(3, Some(5)), Some(ErrorCode::EtcdOlderThanData)),
            ("3.6.10", "3.7.0", of(3, None), Some(ErrorCode::EtcdTooNew)),
            ("3.6.11", "3.7.0", of(3, None), None),
            ("3.6.10", "3.7.0", of(1, None), None),
            ("3.7.1", "3.6.14", of(3, Some(6)), None),
            ("3.7.1", "3.6.14", of(3, Some(7)), Some(ErrorCode::EtcdOlderThanData)),
        ] {
            let found = check(last.parse().unwrap(), binary.parse().unwrap(), &data).err();
            assert_eq!(found.map(|refusal| refusal.code()), code, "{last} -> {binary}");
        }
    }

    /// A join must follow the same version rules as an upgrade in place.
    #[test]
    fn a_member_joins_only_a_cluster_from_which_its_version_may_follow() {
        for (cluster, own, may_join) in [
            ("3.5.16", "3.5.30", true),
            ("3.5.30", "3.5.16", true),
            ("3.5.25", "3.6.1", false),
            ("3.5.26", "3.6.1", true),
            ("3.6.10", "3.7.0", false),
            ("3.6.11", "3.7.0", true),
            ("3.4.23", "3.5.0", true),
            ("3.5.30", "3.7.0", false),
            ("3.6.1", "3.5.30", false),
        ] {
            let obstacle = join_obstacle(cluster.parse().unwrap(), own.parse().unwrap());
            assert_eq!(obstacle.is_none(), may_join, "{own} into {cluster}: {obstacle:?}");
        }
        assert!(join_obstacle(EtcdVersion::new(3, 5, 25), EtcdVersion::new(3, 6, 1)).unwrap().contains("3.5.26"));
    }

    #[test]
    fn what_members_of_two_versions_do_not_agree_on_refuses_a_rolling_upgrade() {
        let none = RollingUpgradeFacts { members: 3, ..RollingUpgradeFacts::default() };
        let users = RollingUpgradeFacts { has_authentication: true, ..none.clone() };
        let with = |version: &str| RollingUpgradeFacts {
            others: vec![("node2".into(), version.parse().unwrap())],
            ..RollingUpgradeFacts::default()
        };
        for (last, next, running, facts) in [
            ("3.4.23", "3.5.30", &none, &[][..]),
            ("3.4.23", "3.5.30", &users, &["authentication", "systemctl stop"]),
            ("3.4.23", "3.5.30", &RollingUpgradeFacts { members: 1, ..users.clone() }, &[]),
            ("3.4.23", "3.4.45", &users, &[]),
            ("3.5.30", "3.6.1", &users, &[]),
            ("3.6.14", "3.7.1", &with("3.5.30"), &["node2", "to etcd 3.6"]),
            ("3.6.14", "3.7.1", &with("3.6.14"), &[]),
            ("3.5.30", "3.6.14", &with("3.6.14"), &[]),
            ("3.6.14", "3.5.30", &with("3.7.1"), &["node2", "downgrade"]),
        ] {
            let refusal = check_rolling(last.parse().unwrap(), next.parse().unwrap(), running).err();
            let said = refusal.map_or_default(|why| format!("{why}; {}", why.next_step().unwrap()));
            assert_eq!(said.is_empty(), facts.is_empty(), "{last} -> {next}: {said}");
            assert!(facts.iter().all(|fact| said.contains(fact)), "{last} -> {next}: {said}");
        }
    }

    #[test]
    fn data_of_the_v2_api_is_left_behind_before_it_ends() {
        let data = DataVersionFacts { v2_data: Some("/d".into()), ..DataVersionFacts::default() };
        let refusal = |last: &str, next: &str| check(last.parse().unwrap(), next.parse().unwrap(), &data).err();
        assert_eq!(refusal("3.4.23", "3.5.30"), None);
        let said = refusal("3.5.30", "3.6.1").map(|why| format!("{why}; {}", why.next_step().unwrap())).unwrap();
        for fact in ["enable-v2", "3.5.32", "snapshot-restore", "etcdutl check v2store --data-dir /d"] {
            assert!(said.contains(fact), "{said}");
        }
    }

    #[test]
    fn both_lists_of_members_must_be_the_same() {
        let member = |id: &str, is_learner| ListedMember {
            id: id.into(),
            name: format!("n{id}"),
            is_learner,
            ..ListedMember::default()
        };
        let listed = [member("1", false), member("2", false)];
        assert!(differences(&listed, &listed).is_empty());
        for (stored, expected) in [
            (vec![member("1", false), member("2", false), member("3", false)], "n3 was removed"),
            (vec![member("1", false)], "n2 is missing"),
            (vec![member("1", false), member("2", true)], "n2 is still a learner"),
        ] {
            let found = differences(&stored, &listed);
            assert!(found.len() == 1 && found[0].starts_with(expected), "{found:?}");
        }
    }
}
