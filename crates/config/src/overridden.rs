//! Finds the options that have no effect, because `etcd-arg` sets the same etcd flag to another value.

use std::fmt;

use quorate_base::text::escape_control;

use crate::model::EtcdConfig;
use crate::options::{self, OptionSpec};

/// An option that `etcd-arg` overrides.
#[derive(Clone, Debug)]
pub struct OverriddenOption {
    pub option: &'static OptionSpec,
    /// The entry of `etcd-arg` that is in effect, as `FLAG=VALUE`.
    pub argument: String,
}

impl fmt::Display for OverriddenOption {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let argument = escape_control(&self.argument);
        write!(f, "`{}` has no effect, because `etcd-arg` sets {argument}", self.option.name)
    }
}

/// Returns the options that are set, but to a different value than their flag in `etcd-arg`.
#[must_use]
pub fn overridden_options(etcd: &EtcdConfig) -> Vec<OverriddenOption> {
    let quota = etcd.is_quota_set.then_some(etcd.quota_backend_bytes);
    let flags = [
        (&options::ETCD_QUOTA_BACKEND_BYTES, "quota-backend-bytes", quota),
        (&options::ETCD_HEARTBEAT_INTERVAL, "heartbeat-interval", etcd.heartbeat_millis.map(u64::from)),
        (&options::ETCD_ELECTION_TIMEOUT, "election-timeout", etcd.election_millis.map(u64::from)),
    ];
    let overridden = flags.into_iter().filter_map(|(option, flag, value)| {
        let given = etcd.argument(flag)?;
        (given.parse() != Ok(value?)).then(|| OverriddenOption { option, argument: format!("{flag}={given}") })
    });
    overridden.collect()
}
