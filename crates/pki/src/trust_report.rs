//! Tells the operator whom the cluster's CAs admit, and who would lose access at the end of a rotation. It changes
//! nothing.

use std::collections::BTreeSet;
use std::time::SystemTime;

use quorate_base::clock;
use quorate_base::datadir::DataDir;

use crate::authority::{CaBundle, PEER_CA, SERVER_CA};
use crate::ca_file::{CaFile, TrustScope};
use crate::error::PkiError;
use crate::{rotation, x509};

/// Each CA, with the port of etcd that trusts it.
const PORTS: [(&str, &str); 2] = [(SERVER_CA, "client port"), (PEER_CA, "peer port")];

fn quoted(der: &[u8]) -> String {
    format!("\"{}\"", x509::subject(der))
}

/// Like [`quoted`], with the expiry, because a CA's successor often has the same name.
fn with_expiry(der: &[u8]) -> String {
    format!("{} (valid until {})", quoted(der), x509::not_after(der).map_or_default(clock::rfc3339))
}

/// Describes the issuers that etcd's ports trust beyond the cluster's own CAs, or returns `None` if there are none.
pub fn wider_trust(data: &DataDir) -> Result<Option<String>, PkiError> {
    let mut clauses = Vec::new();
    for (name, port) in PORTS {
        let file = CaFile::load(data, name)?;
        let own = file.anchors(TrustScope::Cluster);
        let is_foreign = |der: &&[u8]| !own.iter().any(|anchor| x509::admits(anchor, der, &file.all()));

        let foreign: Vec<String> = file.anchors(TrustScope::Etcd).into_iter().filter(is_foreign).map(quoted).collect();
        if !foreign.is_empty() {
            clauses.push(format!("etcd's {port} accepts every certificate from {}", foreign.join(" and ")));
        }
    }

    if clauses.is_empty() {
        return Ok(None);
    }
    Ok(Some(format!("{}, including those of subordinate CAs and of unrelated services", clauses.join(", and "))))
}

/// Returns the subject and the expiry of the issuer above the cluster's CAs that expires first, if there is any.
pub fn first_expiring_issuer(data: &DataDir) -> Result<Option<(String, SystemTime)>, PkiError> {
    let files = [CaFile::load(data, SERVER_CA)?, CaFile::load(data, PEER_CA)?];
    let issuers = files.iter().flat_map(|file| file.path_to_root().into_iter().skip(1));
    Ok(issuers.filter_map(|der| Some((quoted(der), x509::not_after(der)?))).min_by_key(|(_, expiry)| *expiry))
}

/// What [`rotation::drop_old`] would change once this server signs with the staged CAs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RevocationPlan {
    /// The issuers that lose access, each with the port concerned.
    pub revoked: Vec<String>,
    /// Why certificates from an old CA are still accepted afterwards.
    pub still_accepted: Vec<String>,
    /// True if this server does not sign with the staged server CA yet.
    pub is_switch_pending: bool,
}

impl RevocationPlan {
    pub fn of(data: &DataDir) -> Result<Self, PkiError> {
        let staged = rotation::next(data)?;
        let mut files = Vec::new();
        let mut kept = Vec::new();
        for (name, port) in PORTS {
            let file = CaFile::load(data, name)?;
            let signing = staged.as_ref().map_or_else(|| file.clone(), |staged| staged.get(name).file());
            kept.extend(signing.signing().map(|der| (der.to_vec(), port)));
            files.push((file, port));
        }

        let known: Vec<&[u8]> = files.iter().flat_map(|(file, _)| file.all()).collect();
        let generated: Vec<&[u8]> = known.iter().copied().filter(|der| x509::generated_name(der).is_some()).collect();
        let is_generated = |der: &&[u8]| generated.iter().any(|root| x509::have_same_key(root, der));
        let is_switch_pending = staged.is_some_and(|staged| staged.server.file().signing() != files[0].0.signing());
        let mut plan = Self { is_switch_pending, ..Self::default() };

        for (file, own_port) in &files {
            for old in file.anchors(TrustScope::Etcd) {
                let is_own = file.anchors(TrustScope::Cluster).contains(&old);
                let is_kept = kept.iter().any(|(new, port)| new == old && port == own_port);
                // A cross-signed version is covered by the row of its CA.
                let is_version = !is_own && is_generated(&old);
                if !is_kept && !is_version {
                    plan.add(old, own_port, &kept, &known);
                }
            }
        }
        Ok(plan)
    }

    /// Adds the CA `old`, which `own_port` trusts now. `kept` has the CA that each port will trust.
    fn add(&mut self, old: &[u8], own_port: &str, kept: &[(Vec<u8>, &str)], known: &[&[u8]]) {
        for (new, port) in kept {
            if x509::admits(new, old, known) {
                let relation = if x509::have_same_key(new, old) { "has the same key" } else { "has issued that CA" };
                self.still_accepted.push(format!(
                    "etcd's {port} still accepts certificates from {}, because its CA {} {relation}",
                    quoted(old),
                    quoted(new)
                ));
            } else if *port == own_port {
                self.revoked.push(format!("{} on etcd's {port}", with_expiry(old)));
            }
        }
    }
}

/// Names the signing CAs in `bundle`, so that the operator can spot a wrong directory.
#[must_use]
pub fn describe(bundle: &CaBundle) -> String {
    let name = |ca| bundle.get(ca).file().signing().map_or_default(with_expiry);
    format!("new server CA: {}\nnew peer CA: {}\n", name(SERVER_CA), name(PEER_CA))
}

/// Returns a warning if the chain of the server CA does not end in a root.
#[must_use]
pub fn incomplete_chain(bundle: &CaBundle) -> Option<String> {
    let file = bundle.server.file();
    let top = file.path_to_root().pop().filter(|top| !x509::is_root(top))?;
    Some(format!(
        "server-ca.crt lacks the issuer of {}. Clients that need the whole chain, such as Python programs, will reject \
         that file unless you append the chain up to the root",
        quoted(top)
    ))
}

/// Returns warnings about the access that these CAs give to others, which no setting can narrow.
#[must_use]
pub fn import_warnings(bundle: &CaBundle) -> Vec<String> {
    let server = bundle.server.file();
    let peer = bundle.peer.file();
    let signing: BTreeSet<&[u8]> = server.signing().into_iter().chain(peer.signing()).collect();

    let mut warnings = Vec::new();
    for root in signing.into_iter().filter(|der| x509::is_root(der) && x509::generated_name(der).is_none()) {
        let access = if server.signing() == Some(root) {
            "can access etcd, and whoever can choose its subject can obtain the cluster's token"
        } else {
            "can act as a member of etcd"
        };
        warnings.push(format!(
            "{} is a root CA. If other services share it, anyone with a certificate from it {access}",
            quoted(root)
        ));
    }

    if let Some((for_clients, for_peers)) = server.signing().zip(peer.signing())
        && x509::admits(for_peers, for_clients, &server.all())
    {
        warnings.push(
            "the peer CA also accepts the clients' certificates, so any client can reach etcd's peer port, which \
             checks no users"
                .to_owned(),
        );
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{TestCa, joined};

    #[test]
    fn plan_names_who_loses_access_and_who_keeps_it() {
        let root = TestCa::root("root");
        let old = root.below("old");
        let sibling = root.below("new");
        let namesake = root.below("old");
        let reissued = root.reissue(&old, "old");

        let rows: [(&[&TestCa], &[&str], &str); 4] = [
            (&[&sibling, &root], &["root", "old"], ""),
            (&[&namesake, &root], &["root", "old"], ""),
            (&[&reissued, &root], &["root"], "same key"),
            (&[&root], &[], "has issued"),
        ];
        for (new, revoked, reason) in rows {
            let before = TestCa::bundle(&[&old, &root]);
            let (_dir, data) = joined(&before);
            assert!(
                wider_trust(&data).unwrap().unwrap().contains("client port accepts every certificate from \"CN=root")
            );

            rotation::prepare(&data, Some(CaBundle { server: TestCa::pair(new), ..before })).unwrap();
            rotation::trust(&data).unwrap();
            let plan = RevocationPlan::of(&data).unwrap();
            let expected: Vec<_> = revoked
                .iter()
                .map(|name| format!("\"CN={name}\" (valid until 4096-01-01T00:00:00Z) on etcd's client port"))
                .collect();
            assert_eq!(plan.revoked, expected);
            assert_eq!(plan.still_accepted.len(), usize::from(!reason.is_empty()), "{plan:?}");
            assert!(plan.still_accepted.concat().contains(reason), "{plan:?}");

            rotation::sign(&data).unwrap();
            rotation::drop_old(&data).unwrap();
            assert_eq!(wider_trust(&data).unwrap(), None);
            assert_eq!(RevocationPlan::of(&data).unwrap().revoked, [""; 0]);
        }
    }

    #[test]
    fn roots_and_shared_cas_are_warned_about() {
        let root = TestCa::root("root");
        let sub = root.below("sub");
        let other = root.below("other");

        let rows: [(&[&TestCa], &[&TestCa], &[&str]); 4] = [
            (&[&sub, &root], &[&other, &root], &[]),
            (&[&root], &[&other, &root], &["token"]),
            (&[&sub, &root], &[&sub, &root], &["peer port"]),
            (&[&sub, &root], &[&root], &["member", "peer port"]),
        ];
        for (server, peer, expected) in rows {
            let bundle = CaBundle { server: TestCa::pair(server), peer: TestCa::pair(peer), client: None };
            let warnings = import_warnings(&bundle);
            assert_eq!(warnings.len(), expected.len(), "{warnings:?}");
            assert!(warnings.iter().zip(expected).all(|(warning, fact)| warning.contains(fact)), "{warnings:?}");
        }
    }

    #[test]
    fn issuer_that_expires_before_its_ca_is_found() {
        let root = TestCa::root_with("root", |ca| ca.not_after = rcgen::date_time_ymd(3000, 1, 1));
        let (_dir, data) = joined(&TestCa::bundle(&[&root.below("sub"), &root]));
        let expected = ("\"CN=root\"".to_owned(), rcgen::date_time_ymd(3000, 1, 1).into());
        assert_eq!(first_expiring_issuer(&data).unwrap(), Some(expected));
    }

    #[test]
    fn chain_without_its_root_is_warned_about() {
        let root = TestCa::root("root");
        let sub = root.below("sub");
        assert!(incomplete_chain(&TestCa::bundle(&[&sub])).unwrap().contains("CN=sub"));
        assert_eq!(incomplete_chain(&TestCa::bundle(&[&sub, &root])), None);
    }
}
