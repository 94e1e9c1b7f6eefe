//! Decides what to do with the bootstrap records in etcd.
//!
//! A bootstrap record holds the cluster's CAs, sealed (encrypted) with the token. The prefix `/quorate/bootstrap/`
//! should contain exactly one record, sealed with the current token. A server that has peers never overwrites a record
//! that was sealed with a newer token.

/// A key found under `/quorate/bootstrap/`, and the state of the record stored there.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObservedBootstrapKey {
    pub key: String,
    pub content: BootstrapRecordState,
}

/// How a bootstrap record relates to this server's token and CAs. `generation` is the record's token generation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BootstrapRecordState {
    /// No server of this cluster wrote the record, or it belongs to an earlier incarnation of the cluster.
    Foreign,
    /// The current password decrypts the record, and it contains this server's CAs.
    Opened { generation: u64 },
    /// A server of this cluster wrote the record, but sealed it with a different password.
    Closed { generation: u64 },
    /// The record is in a shared database, and contains CAs that replaced this server's CAs while it was stopped.
    NewerCas,
}

/// What a server should do with the bootstrap records.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BootstrapAction {
    /// Keep the record at `key`, and delete all other records.
    Keep { key: String, generation: u64 },
    /// No record is valid, so replace them all with a new record.
    Replace { generation: u64 },
    /// Another server has rotated the token. Change nothing until this server has the new token.
    Outdated { key: String, generation: u64 },
    /// The CAs were rotated without this server. Storing its own CAs would give the retired CAs to every server that
    /// joins.
    OutdatedCas,
}

/// Decides what to do with the records that were found. `own_generation` is the generation of this server's token, or 0
/// if it is unknown.
///
/// Only the sole member of a cluster (`is_alone`) may overwrite a current record that its token cannot decrypt. No
/// other server could have rotated the token, so the token file must have been edited by hand. A server of a shared
/// database never counts as alone, because its member list omits stopped servers.
#[must_use]
pub fn plan(own_generation: u64, found: &[ObservedBootstrapKey], is_alone: bool) -> BootstrapAction {
    let newest_closed = found
        .iter()
        .filter_map(|record| match record.content {
            BootstrapRecordState::Closed { generation } => Some((generation, &record.key)),
            _ => None,
        })
        .max();

    let newest_opened = found
        .iter()
        .filter_map(|record| match record.content {
            BootstrapRecordState::Opened { generation } => Some((generation, std::cmp::Reverse(&record.key))),
            _ => None,
        })
        .max();

    let own = own_generation.max(newest_opened.map_or(0, |(generation, _)| generation));
    match (newest_opened, newest_closed) {
        // A record that does not open is ignored unless it is newer, so a client cannot cause a change by putting an
        // old record back.
        (Some((generation, std::cmp::Reverse(key))), _)
            if generation >= own && newest_closed.is_none_or(|(closed, _)| closed <= own) =>
        {
            BootstrapAction::Keep { key: key.clone(), generation }
        }
        (_, Some((closed, key))) if closed >= own && !is_alone => {
            BootstrapAction::Outdated { key: key.clone(), generation: closed }
        }
        _ if found.iter().any(|record| record.content == BootstrapRecordState::NewerCas) => {
            BootstrapAction::OutdatedCas
        }
        (_, Some((closed, _))) if closed >= own => BootstrapAction::Replace { generation: closed.saturating_add(1) },
        _ => BootstrapAction::Replace { generation: own.max(1) },
    }
}

/// The facts about whether the cluster uploads its archive unless `etcd-s3-archive` is set.
#[derive(Clone, Copy, Debug)]
pub struct UploadDefault {
    /// True if the record in etcd has that default.
    pub is_recorded: bool,
    /// The default that this server uses, or `None` if it does not have one yet.
    pub own: Option<bool>,
}

/// Decides whether to add the default for uploads to the record that `action` keeps.
///
/// A server that joins before the founder has stored its record does not have the default, and may store the record
/// first. During an alarm, etcd would reject the write.
#[must_use]
pub fn adds_upload_default(action: &BootstrapAction, default: UploadDefault, has_alarm: bool) -> bool {
    matches!(action, BootstrapAction::Keep { .. }) && !default.is_recorded && default.own == Some(true) && !has_alarm
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::BootstrapRecordState::{Closed, Foreign, NewerCas, Opened};
    use super::*;

    fn found(contents: &[BootstrapRecordState]) -> Vec<ObservedBootstrapKey> {
        let record = |(number, content): (usize, &BootstrapRecordState)| ObservedBootstrapKey {
            key: format!("k{number}"),
            content: *content,
        };
        contents.iter().enumerate().map(record).collect()
    }

    #[test]
    fn one_record_of_the_present_token_stays_or_is_written() {
        let keep = |key: &str, generation| BootstrapAction::Keep { key: key.into(), generation };
        let replace = |generation| BootstrapAction::Replace { generation };
        let outdated = |key: &str, generation| BootstrapAction::Outdated { key: key.into(), generation };
        // (own generation, records found, is alone, expected action)
        for (own, contents, is_alone, expected) in [
            // The first healthy server writes the record, even in a cluster that an older version created.
            (0, &[][..], true, replace(1)),
            (0, &[][..], false, replace(1)),
            // A deleted record is written again.
            (4, &[], false, replace(4)),
            // A valid record is kept, even by a server that has just joined and has no generation yet.
            (1, &[Opened { generation: 1 }], false, keep("k0", 1)),
            (0, &[Opened { generation: 4 }], false, keep("k0", 4)),
            // The newer of two records is kept, or the first if their generations are equal.
            (1, &[Opened { generation: 1 }, Opened { generation: 2 }], false, keep("k1", 2)),
            (1, &[Opened { generation: 1 }, Opened { generation: 1 }], false, keep("k0", 1)),
            // Garbage and records of other clusters are replaced or removed.
            (2, &[Foreign], false, replace(2)),
            (2, &[Foreign, Opened { generation: 2 }, Foreign], false, keep("k1", 2)),
            // Another server has rotated the token.
            (1, &[Closed { generation: 2 }], false, outdated("k0", 2)),
            (0, &[Closed { generation: 1 }], false, outdated("k0", 1)),
            (1, &[Opened { generation: 1 }, Closed { generation: 2 }], false, outdated("k1", 2)),
            // The generation is the same but the password differs. If there are other servers, their token wins.
            (2, &[Closed { generation: 2 }], false, outdated("k0", 2)),
            // The token file of a single server was replaced by hand.
            (2, &[Closed { generation: 2 }], true, replace(3)),
            (0, &[Closed { generation: 7 }], true, replace(8)),
            // An old record was put back, and this server's token is newer.
            (3, &[Closed { generation: 2 }], false, replace(3)),
            (3, &[Closed { generation: 2 }, Opened { generation: 3 }], false, keep("k1", 3)),
            // The password is the same, but the record predates later rotations.
            (3, &[Opened { generation: 2 }], false, replace(3)),
            // The CAs were rotated without this server. If there is also a valid record, the other record is just
            // garbage.
            (1, &[NewerCas], false, BootstrapAction::OutdatedCas),
            (1, &[NewerCas, Opened { generation: 1 }], false, keep("k1", 1)),
        ] {
            assert_eq!(plan(own, &found(contents), is_alone), expected, "{own} {contents:?} {is_alone}");
        }
    }

    #[test]
    fn upload_default_is_only_added_to_a_kept_record_that_lacks_it() {
        let keep = BootstrapAction::Keep { key: "k0".into(), generation: 1 };
        let outdated = BootstrapAction::Outdated { key: "k0".into(), generation: 2 };
        // (action, is recorded, own default, has an alarm, expected result)
        for (action, is_recorded, own, has_alarm, expected) in [
            (&keep, false, Some(true), false, true),
            (&keep, true, Some(true), false, false),
            (&keep, false, Some(true), true, false),
            // A cluster from an earlier release keeps its default.
            (&keep, false, Some(false), false, false),
            (&keep, false, None, false, false),
            // The record of a newer token must not be rewritten.
            (&outdated, false, Some(true), false, false),
        ] {
            let default = UploadDefault { is_recorded, own };
            assert_eq!(adds_upload_default(action, default, has_alarm), expected, "{action:?} {default:?} {has_alarm}");
        }
    }

    fn content() -> impl Strategy<Value = BootstrapRecordState> {
        prop_oneof![
            Just(Foreign),
            Just(NewerCas),
            (0u64..5).prop_map(|generation| Opened { generation }),
            (0u64..5).prop_map(|generation| Closed { generation }),
        ]
    }

    proptest! {
        /// A server that has peers never replaces the record of a newer token, and a new record always has the highest
        /// generation.
        #[test]
        fn a_newer_token_is_never_overwritten(own in 0u64..5, contents in prop::collection::vec(content(), 0..5), is_alone: bool) {
            let newest = contents.iter().filter_map(|content| match content {
                Closed { generation } => Some(*generation),
                _ => None,
            }).max();
            match plan(own, &found(&contents), is_alone) {
                BootstrapAction::Keep { generation, .. } => {
                    prop_assert!(generation >= own && newest.is_none_or(|newest| newest <= generation));
                }
                BootstrapAction::Replace { generation } => {
                    prop_assert!(generation >= own.max(1));
                    prop_assert!(newest.is_none_or(|newest| newest < generation));
                }
                BootstrapAction::Outdated { generation, .. } => {
                    prop_assert!(!is_alone && generation >= own);
                }
                BootstrapAction::OutdatedCas => prop_assert!(contents.contains(&NewerCas)),
            }
        }
    }
}
