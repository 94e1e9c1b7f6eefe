//! Decides which records an administrative call writes, or why the call fails.
//!
//! The rules guarantee that the user `root` has the role `root` for as long as authentication is enabled. The launcher
//! relies on this, because its certificate names that user.

use bytes::Bytes;
use prost::Message;

use super::AuthError;
use super::table::{AuthTable, ENABLED_KEY, REVISION_KEY, ROOT};
use crate::api::proto::{Permission, Role, User, UserAddOptions};
use crate::engine::key_range::KeyRange;
use crate::remote::entry::{EntryBucket, EntryPair};

/// The limit on the name of a new user or role. A user's name is part of its tokens, which must fit into a header.
const MAX_NAME_BYTES: usize = 1024;

/// A call that changes users or roles, or that enables or disables authentication.
#[derive(Clone, Debug)]
pub enum AuthChange {
    Enable,
    Disable,
    /// Adds a user. Without a password hash, the user can only authenticate with a certificate.
    AddUser {
        user: Bytes,
        password_hash: Option<Bytes>,
    },
    DeleteUser(Bytes),
    ChangePassword {
        user: Bytes,
        password_hash: Bytes,
    },
    GrantRole {
        user: Bytes,
        role: Bytes,
    },
    RevokeRole {
        user: Bytes,
        role: Bytes,
    },
    AddRole(Bytes),
    DeleteRole(Bytes),
    GrantPermission {
        role: Bytes,
        permission: Option<Permission>,
    },
    RevokePermission {
        role: Bytes,
        key: Bytes,
        range_end: Bytes,
    },
}

/// A record to store or delete in one of the auth buckets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordWrite {
    bucket: EntryBucket,
    key: Bytes,
    value: Option<Vec<u8>>,
}

impl RecordWrite {
    pub fn as_pair(&self) -> EntryPair<'_> {
        EntryPair { bucket: self.bucket, key: &self.key, value: self.value.as_deref() }
    }

    fn setting(key: &'static [u8], value: &[u8]) -> Self {
        Self { bucket: EntryBucket::Auth, key: key.into(), value: Some(value.to_vec()) }
    }

    fn user(user: &User) -> Self {
        Self { bucket: EntryBucket::AuthUsers, key: user.name.clone(), value: Some(user.encode_to_vec()) }
    }

    fn role(role: &Role) -> Self {
        Self { bucket: EntryBucket::AuthRoles, key: role.name.clone(), value: Some(role.encode_to_vec()) }
    }

    fn deletion(self) -> Self {
        Self { value: None, ..self }
    }
}

type Writes = Result<Vec<RecordWrite>, AuthError>;

impl AuthChange {
    /// Returns the records that the call writes. The list is empty if the call changes nothing.
    pub fn plan(&self, table: &AuthTable) -> Writes {
        let mut writes = match self {
            Self::Enable | Self::Disable if table.is_enabled == matches!(self, Self::Enable) => Vec::new(),
            // As in etcd, enabling authentication does not increase the auth revision.
            Self::Enable => return enable(table),
            Self::Disable => vec![RecordWrite::setting(ENABLED_KEY, &[0])],
            Self::AddUser { user, password_hash } => add_user(table, user, password_hash.as_ref())?,
            Self::DeleteUser(user) => {
                forbid_if(table.is_enabled && user == ROOT)?;
                vec![RecordWrite::user(&find_user(table, user)?).deletion()]
            }
            Self::ChangePassword { user, password_hash } => {
                let user = find_user(table, user)?;
                let has_password = user.options.is_none_or(|options| !options.no_password);
                let password = if has_password { password_hash.clone() } else { Bytes::new() };
                vec![RecordWrite::user(&User { password, ..user })]
            }
            Self::GrantRole { user, role } => grant_role(table, user, role)?,
            Self::RevokeRole { user, role } => {
                forbid_if(table.is_enabled && user == ROOT && role == ROOT)?;
                vec![without_role(&find_user(table, user)?, role).ok_or(AuthError::RoleNotGranted)?]
            }
            Self::AddRole(role) => {
                check_name(role, AuthError::RoleEmpty)?;
                if table.roles.contains_key(role) {
                    return Err(AuthError::RoleExists);
                }
                vec![RecordWrite::role(&Role { name: role.clone(), key_permission: Vec::new() })]
            }
            Self::DeleteRole(role) => {
                forbid_if(table.is_enabled && role == ROOT)?;
                let users = table.users.values().filter_map(|user| without_role(&user.record, role));
                std::iter::once(RecordWrite::role(&find_role(table, role)?).deletion()).chain(users).collect()
            }
            Self::GrantPermission { role, permission } => {
                grant_permission(table, role, permission.as_ref().ok_or(AuthError::PermissionNotGiven)?)?
            }
            Self::RevokePermission { role, key, range_end } => {
                let mut role = find_role(table, role)?;
                let count = role.key_permission.len();
                role.key_permission.retain(|known| (&known.key, &known.range_end) != (key, range_end));
                if role.key_permission.len() == count {
                    return Err(AuthError::PermissionNotGranted);
                }
                vec![RecordWrite::role(&role)]
            }
        };

        if !writes.is_empty() {
            writes.push(RecordWrite::setting(REVISION_KEY, &table.revision.saturating_add(1).to_be_bytes()));
        }
        Ok(writes)
    }
}

fn forbid_if(is_invalid: bool) -> Result<(), AuthError> {
    if is_invalid { Err(AuthError::InvalidManagement) } else { Ok(()) }
}

fn check_name(name: &[u8], if_empty: AuthError) -> Result<(), AuthError> {
    match name.len() {
        0 => Err(if_empty),
        1..=MAX_NAME_BYTES => Ok(()),
        _ => Err(AuthError::NameTooLong(MAX_NAME_BYTES)),
    }
}

fn find_user(table: &AuthTable, name: &[u8]) -> Result<User, AuthError> {
    table.users.get(name).map(|user| user.record.clone()).ok_or(AuthError::UserNotFound)
}

fn find_role(table: &AuthTable, name: &[u8]) -> Result<Role, AuthError> {
    table.roles.get(name).map(|role| role.record.clone()).ok_or(AuthError::RoleNotFound)
}

fn enable(table: &AuthTable) -> Writes {
    match table.users.get(ROOT) {
        None => Err(AuthError::NoRootUser),
        Some(root) if !root.is_root => Err(AuthError::NoRootRole),
        Some(_) => Ok(vec![RecordWrite::setting(ENABLED_KEY, &[1])]),
    }
}

fn add_user(table: &AuthTable, name: &Bytes, password_hash: Option<&Bytes>) -> Writes {
    check_name(name, AuthError::UserEmpty)?;
    if table.users.contains_key(name) {
        return Err(AuthError::UserExists);
    }
    Ok(vec![RecordWrite::user(&User {
        name: name.clone(),
        password: password_hash.cloned().unwrap_or_default(),
        roles: Vec::new(),
        options: Some(UserAddOptions { no_password: password_hash.is_none() }),
    })])
}

fn grant_role(table: &AuthTable, user: &[u8], role: &Bytes) -> Writes {
    let mut user = find_user(table, user)?;
    // The role `root` needs no record.
    if role != ROOT && !table.roles.contains_key(role) {
        return Err(AuthError::RoleNotFound);
    }
    if user.roles.contains(role) {
        return Ok(Vec::new());
    }
    user.roles.push(role.clone());
    // etcd finds a role by binary search.
    user.roles.sort();
    Ok(vec![RecordWrite::user(&user)])
}

/// Returns the write that takes `role` away from `user`, or `None` if the user does not have that role.
fn without_role(user: &User, role: &Bytes) -> Option<RecordWrite> {
    user.roles.contains(role).then(|| {
        let roles = user.roles.iter().filter(|known| *known != role).cloned().collect();
        RecordWrite::user(&User { roles, ..user.clone() })
    })
}

/// Adds a permission, which replaces any earlier permission for exactly the same range.
fn grant_permission(table: &AuthTable, role: &[u8], new: &Permission) -> Writes {
    forbid_if(new.key.is_empty() || KeyRange::of(&new.key, &new.range_end).is_empty())?;
    let mut role = find_role(table, role)?;
    role.key_permission.retain(|known| (&known.key, &known.range_end) != (&new.key, &new.range_end));
    role.key_permission.push(new.clone());
    role.key_permission.sort_by(|one, other| one.key.cmp(&other.key));
    Ok(vec![RecordWrite::role(&role)])
}

#[cfg(test)]
pub(super) mod tests {
    use proptest::prelude::*;
    use quorate_boltdb::schema;

    use super::*;
    use crate::auth::access::{Caller, CallerPermissions};

    pub(in crate::auth) fn apply(table: &mut AuthTable, change: &AuthChange) -> Result<(), AuthError> {
        for write in change.plan(table)? {
            // etcd must be able to read every record.
            match write.as_pair() {
                EntryPair { bucket: EntryBucket::AuthUsers, key, value: Some(value) } => schema::user(key, value, true),
                EntryPair { bucket: EntryBucket::AuthRoles, key, value: Some(value) } => schema::role(key, value),
                EntryPair { key, value, .. } => value.map_or(Ok(()), |value| schema::auth(key, value).map(drop)),
            }
            .unwrap();
            table.apply(write.as_pair());
        }
        Ok(())
    }

    pub(in crate::auth) fn add_user(name: &str) -> AuthChange {
        AuthChange::AddUser { user: name.to_owned().into(), password_hash: Some(format!("hash of {name}").into()) }
    }

    /// Returns a table in which authentication is enabled.
    pub(in crate::auth) fn table_with_root() -> AuthTable {
        let mut table = AuthTable::default();
        let grant = AuthChange::GrantRole { user: ROOT.into(), role: ROOT.into() };
        for change in [add_user("root"), grant, AuthChange::Enable] {
            apply(&mut table, &change).unwrap();
        }
        table
    }

    #[test]
    fn invalid_changes_are_refused() {
        let mut table = table_with_root();
        apply(&mut table, &AuthChange::AddRole("r".into())).unwrap();
        let grant = |key: &'static str, range_end: &'static str| AuthChange::GrantPermission {
            role: "r".into(),
            permission: Some(Permission { perm_type: 0, key: key.into(), range_end: range_end.into() }),
        };
        for (change, expected) in [
            (add_user(""), AuthError::UserEmpty),
            (add_user("root"), AuthError::UserExists),
            (add_user(&"x".repeat(MAX_NAME_BYTES + 1)), AuthError::NameTooLong(MAX_NAME_BYTES)),
            (AuthChange::AddRole("".into()), AuthError::RoleEmpty),
            (AuthChange::DeleteUser(ROOT.into()), AuthError::InvalidManagement),
            (AuthChange::DeleteRole(ROOT.into()), AuthError::InvalidManagement),
            (AuthChange::RevokeRole { user: ROOT.into(), role: "r".into() }, AuthError::RoleNotGranted),
            (AuthChange::GrantRole { user: ROOT.into(), role: "other".into() }, AuthError::RoleNotFound),
            (grant("", "b"), AuthError::InvalidManagement),
            (grant("b", "a"), AuthError::InvalidManagement),
            (grant("b", "b"), AuthError::InvalidManagement),
        ] {
            assert_eq!(change.plan(&table), Err(expected), "{change:?}");
        }
    }

    #[test]
    fn granting_a_range_again_replaces_its_type() {
        let mut table = AuthTable::default();
        apply(&mut table, &AuthChange::AddRole("r".into())).unwrap();
        let permission =
            |perm_type, end: &'static str| Permission { perm_type, key: "a".into(), range_end: end.into() };
        for granted in [permission(2, "b"), permission(2, "c"), permission(0, "c")] {
            apply(&mut table, &AuthChange::GrantPermission { role: "r".into(), permission: Some(granted) }).unwrap();
        }
        assert_eq!(table.roles[&b"r"[..]].record.key_permission, [permission(2, "b"), permission(0, "c")]);
    }

    fn any_change() -> impl Strategy<Value = AuthChange> {
        let name = || prop::sample::select(vec!["root", "app"]).prop_map(Bytes::from);
        (0..9, name(), name()).prop_map(|(kind, user, role)| match kind {
            0 => AuthChange::Enable,
            1 => AuthChange::Disable,
            2 => AuthChange::AddUser { user, password_hash: None },
            3 => AuthChange::DeleteUser(user),
            4 => AuthChange::ChangePassword { user, password_hash: role },
            5 => AuthChange::GrantRole { user, role },
            6 => AuthChange::RevokeRole { user, role },
            7 => AuthChange::AddRole(role),
            _ => AuthChange::DeleteRole(role),
        })
    }

    proptest! {
        #[test]
        fn no_sequence_of_changes_locks_out_the_launcher(changes in prop::collection::vec(any_change(), 0..60)) {
            let (mut table, launcher) = (table_with_root(), Caller::Certificate(ROOT.into()));
            for change in changes {
                let _ = apply(&mut table, &change);
                prop_assert!(table.access(&launcher).is_ok_and(CallerPermissions::is_full), "{:?}", change);
            }
        }
    }
}
