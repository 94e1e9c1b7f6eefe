//! Decides what a caller may do, following etcd's `server/etcdserver/apply/apply_auth.go`.

use std::collections::BTreeSet;
use std::ops::Bound;

use bytes::Bytes;

use super::AuthError;
use super::key_set::UpperBound;
use super::table::{AuthTable, PasswordId, ROOT, UserEntry};
use crate::api::proto::request_op::Request;
use crate::api::proto::{DeleteRangeRequest, PutRequest, TxnRequest};
use crate::engine::key_range::{KeyRange, RangeEnd};
use crate::engine::lease_store::LeaseKeys;

/// The identity that a request has proved. Only `Rejected` has an effect while authentication is disabled.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Caller {
    /// The server itself, which may do everything.
    Server,
    /// A client with neither a token nor a common name.
    Anonymous,
    /// A client whose token is forged or has expired.
    InvalidToken,
    /// A client that had to log in but has no valid token. It gets this error even if authentication is disabled.
    Rejected(AuthError),
    /// A client whose verified certificate has this common name.
    Certificate(Bytes),
    /// A client with a genuine token. The token is only valid while the user still has this password.
    Token { user: Bytes, password_id: PasswordId },
}

impl Caller {
    /// Checks whether no change to the users and roles can take any permission away from this caller. This is true for
    /// the launcher, whose certificate names `root`.
    pub fn is_always_permitted(&self) -> bool {
        matches!(self, Self::Server) || matches!(self, Self::Certificate(name) if name == ROOT)
    }
}

/// The two things that a permission can allow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyOperation {
    Read,
    Write,
}

/// The permissions of one authenticated caller.
#[derive(Clone, Copy, Debug)]
pub enum CallerPermissions<'t> {
    /// Authentication is disabled, or the caller has the role `root`.
    Full,
    /// The caller has the permissions of this user's roles.
    Limited(&'t AuthTable, &'t UserEntry),
    /// The caller's certificate does not name an existing user. It may only make calls that involve no key.
    UnknownUser,
}

type Verdict = Result<(), AuthError>;

impl AuthTable {
    /// Returns the caller's permissions. Fails if authentication is enabled and the caller has not proved an identity.
    pub fn access(&self, caller: &Caller) -> Result<CallerPermissions<'_>, AuthError> {
        let user = match caller {
            Caller::Rejected(error) => return Err(error.clone()),
            _ if !self.is_enabled => return Ok(CallerPermissions::Full),
            Caller::Server => return Ok(CallerPermissions::Full),
            Caller::Anonymous => return Err(AuthError::UserEmpty),
            Caller::InvalidToken => return Err(AuthError::InvalidToken),
            Caller::Certificate(name) => self.users.get(name),
            Caller::Token { user, password_id } => {
                let user = self.users.get(user).filter(|user| user.password_id == *password_id);
                Some(user.ok_or(AuthError::InvalidToken)?)
            }
        };
        Ok(match user {
            Some(user) if user.is_root => CallerPermissions::Full,
            Some(user) => CallerPermissions::Limited(self, user),
            None => CallerPermissions::UnknownUser,
        })
    }
}

/// Calls [`CallerPermissions::require_root`]. Unlike the method, it can be passed as a check for any lifetime.
pub fn root_only(access: CallerPermissions<'_>) -> Verdict {
    access.require_root()
}

fn permit_if(is_permitted: bool) -> Verdict {
    if is_permitted { Ok(()) } else { Err(AuthError::PermissionDenied) }
}

impl<'t> CallerPermissions<'t> {
    pub fn is_full(self) -> bool {
        matches!(self, Self::Full)
    }

    /// Requires the role `root`.
    pub fn require_root(self) -> Verdict {
        match self {
            Self::Full => Ok(()),
            Self::Limited(..) => Err(AuthError::PermissionDenied),
            Self::UnknownUser => Err(AuthError::UserNotFound),
        }
    }

    /// Requires the role `root`, unless the caller is a user for which `is_own` returns true.
    pub fn require_root_or(self, is_own: impl FnOnce(&UserEntry) -> bool) -> Verdict {
        match self {
            Self::Limited(_, user) if is_own(user) => Ok(()),
            _ => self.require_root(),
        }
    }

    /// Returns how far the permission that covers `key` extends, or `None` if no permission covers it.
    fn permitted_until(self, action: KeyOperation, key: &[u8]) -> Option<&'t UpperBound> {
        match self {
            Self::Full => Some(&UpperBound::Open),
            Self::UnknownUser => None,
            Self::Limited(table, user) => {
                let roles = user.record.roles.iter().filter_map(|name| table.roles.get(name));
                let keys = roles.map(|role| if action == KeyOperation::Read { &role.readable } else { &role.writable });
                keys.filter_map(|keys| keys.end_of_range_at(key)).max()
            }
        }
    }

    /// Requires permission for all possible keys in a range. Adjacent permissions add up, even from different roles.
    pub fn require_range(self, action: KeyOperation, key: &Bytes, range_end: &Bytes) -> Verdict {
        let range = KeyRange::of(key, range_end);
        let mut next = key;
        loop {
            match self.permitted_until(action, next).ok_or(AuthError::PermissionDenied)? {
                UpperBound::Before(end) if range.end != RangeEnd::Single && range.is_before_end(end) => next = end,
                _ => return Ok(()),
            }
        }
    }

    /// Requires permission for every key that is attached to a lease. It skips over all the keys that one permission
    /// covers, so the check is cheap even for a large lease.
    pub fn require_lease(self, action: KeyOperation, leases: &impl LeaseKeys, id: i64) -> Verdict {
        permit_if(leases.all_pass(id, &|keys| self.covers_keys(action, keys)))
    }

    fn covers_keys(self, action: KeyOperation, keys: &BTreeSet<Bytes>) -> bool {
        let mut next = keys.first();
        while let Some(key) = next {
            next = match self.permitted_until(action, key) {
                None => return false,
                Some(UpperBound::Open) => None,
                Some(UpperBound::Before(end)) => {
                    keys.range::<Bytes, _>((Bound::Included(end), Bound::Unbounded)).next()
                }
            };
        }
        true
    }

    /// Requires the permissions for a put. Attaching a key to a lease is only permitted if the caller could also revoke
    /// that lease.
    pub fn require_put(self, put: &PutRequest, leases: &impl LeaseKeys) -> Verdict {
        self.require_range(KeyOperation::Write, &put.key, &Bytes::new())?;
        self.require_lease(KeyOperation::Write, leases, put.lease)?;
        if put.prev_kv { self.require_range(KeyOperation::Read, &put.key, &Bytes::new()) } else { Ok(()) }
    }

    pub fn require_delete(self, delete: &DeleteRangeRequest) -> Verdict {
        self.require_range(KeyOperation::Write, &delete.key, &delete.range_end)?;
        if delete.prev_kv { self.require_range(KeyOperation::Read, &delete.key, &delete.range_end) } else { Ok(()) }
    }

    /// Requires the permissions for the comparisons and for both branches, including those of nested transactions.
    pub fn require_txn(self, txn: &TxnRequest, leases: &impl LeaseKeys) -> Verdict {
        txn.compare.iter().try_for_each(|one| self.require_range(KeyOperation::Read, &one.key, &one.range_end))?;
        let mut requests = txn.success.iter().chain(&txn.failure).filter_map(|operation| operation.request.as_ref());
        requests.try_for_each(|request| match request {
            Request::RequestRange(range) => self.require_range(KeyOperation::Read, &range.key, &range.range_end),
            Request::RequestPut(put) => self.require_put(put, leases),
            Request::RequestDeleteRange(delete) => self.require_delete(delete),
            Request::RequestTxn(nested) => self.require_txn(nested, leases),
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::api::proto::Permission;
    use crate::auth::change::AuthChange;
    use crate::auth::change::tests::{add_user, apply, table_with_root};

    /// Every key of up to `length` bytes over a small alphabet that includes the zero byte.
    fn all_keys(length: usize) -> Vec<Bytes> {
        let mut keys = vec![Vec::new()];
        for _ in 0..length {
            let longer: Vec<_> =
                keys.iter().flat_map(|key| [0, 1, 2].map(|byte| [&key[..], &[byte]].concat())).collect();
            keys.extend(longer);
        }
        keys.into_iter().filter(|key| !key.is_empty()).map(Bytes::from).collect::<BTreeSet<_>>().into_iter().collect()
    }

    fn any_range() -> impl Strategy<Value = (Bytes, Bytes)> {
        let ends = [all_keys(2), vec![Bytes::new(); 4]].concat();
        (prop::sample::select(all_keys(2)), prop::sample::select(ends))
            .prop_filter("an empty range", |(key, end)| !KeyRange::of(key, end).is_empty())
    }

    proptest! {
        #[test]
        fn a_range_or_lease_is_permitted_exactly_if_each_of_its_keys_is(
            grants in prop::collection::vec((0..2_usize, any_range()), 0..6),
            (key, range_end) in any_range(),
        ) {
            let mut table = table_with_root();
            apply(&mut table, &add_user("app")).unwrap();
            let role = |index: usize| Bytes::from_static([b"a", b"b"][index]);
            for index in 0..2 {
                apply(&mut table, &AuthChange::AddRole(role(index))).unwrap();
                apply(&mut table, &AuthChange::GrantRole { user: "app".into(), role: role(index) }).unwrap();
            }
            for (index, (key, range_end)) in grants.clone() {
                let permission = Some(Permission { perm_type: 0, key, range_end });
                apply(&mut table, &AuthChange::GrantPermission { role: role(index), permission }).unwrap();
            }
            let access = table.access(&Caller::Certificate("app".into())).unwrap();
            let wanted = KeyRange::of(&key, &range_end);
            // Keys that are one byte longer than all bounds can tell any two ranges apart.
            let keys: BTreeSet<Bytes> = all_keys(3).into_iter().filter(|key| wanted.contains(key)).collect();
            let is_granted = |key| grants.iter().any(|(_, (start, end))| KeyRange::of(start, end).contains(key));
            let expected = keys.iter().all(|key| is_granted(&key[..]));
            prop_assert_eq!(access.require_range(KeyOperation::Read, &key, &range_end).is_ok(), expected);
            prop_assert_eq!(access.covers_keys(KeyOperation::Read, &keys), expected);
            prop_assert!(access.require_range(KeyOperation::Write, &key, &range_end).is_err());
        }
    }

    #[test]
    fn each_kind_of_caller_gets_the_error_that_etcd_returns() {
        let mut table = table_with_root();
        apply(&mut table, &add_user("app")).unwrap();
        let token = |user: &'static str, password_id| Caller::Token { user: user.into(), password_id };
        let current = table.users[ROOT].password_id;
        let cases = [
            (Caller::Server, Ok(())),
            (Caller::Certificate("root".into()), Ok(())),
            (token("root", current), Ok(())),
            (token("root", [0; 16]), Err(AuthError::InvalidToken)),
            (token("deleted", current), Err(AuthError::InvalidToken)),
            (Caller::InvalidToken, Err(AuthError::InvalidToken)),
            (Caller::Anonymous, Err(AuthError::UserEmpty)),
            (Caller::Certificate("app".into()), Err(AuthError::PermissionDenied)),
            (Caller::Certificate("stranger".into()), Err(AuthError::UserNotFound)),
        ];
        for (caller, expected) in &cases {
            assert_eq!(table.access(caller).and_then(CallerPermissions::require_root), *expected, "{caller:?}");
        }
        apply(&mut table, &AuthChange::Disable).unwrap();
        assert!(cases.iter().all(|(caller, _)| table.access(caller).is_ok_and(CallerPermissions::is_full)));
    }
}
