//! Blocks and unblocks the clients of a running etcd, without restarting it.
//!
//! etcd reads the `--client-crl-file` on every client handshake, and rejects the client if the file cannot be read (see
//! `checkCRL` in etcd's `client/pkg/transport/listener_tls.go`, since 3.3). Removing the file therefore blocks all new
//! clients, and writing an empty list admits every client with a valid certificate. Peers and the metrics port are not
//! affected.

use quorate_base::datadir::DataDir;
use quorate_base::durable;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, IsCa, Issuer, KeyIdMethod, KeyUsagePurpose,
    SerialNumber, date_time_ymd,
};

use crate::authority::SERVER_CA;
use crate::error::PkiError;
use crate::tls::generate_key;

/// Makes etcd reject all new client connections, by removing its certificate revocation list.
///
/// # Errors
/// Fails if the file cannot be removed.
pub fn close(data: &DataDir) -> Result<(), PkiError> {
    durable::remove_file(&data.client_gate())?;
    Ok(())
}

/// Lets etcd accept client connections again, by writing an empty certificate revocation list.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn open(data: &DataDir) -> Result<(), PkiError> {
    let list = empty_revocation_list().map_err(|source| PkiError::Issue { name: "clients.crl".into(), source })?;
    let access = data.certificate(SERVER_CA).certificate_access;
    Ok(durable::write_file(&data.client_gate(), &list, access)?)
}

/// Returns an empty, DER-encoded revocation list. A throwaway issuer signs it, because etcd only checks the serial
/// numbers.
fn empty_revocation_list() -> Result<Vec<u8>, rcgen::Error> {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::CrlSign];
    let issuer = Issuer::new(params, generate_key()?);
    let list = CertificateRevocationListParams {
        this_update: date_time_ymd(2000, 1, 1),
        next_update: date_time_ymd(2049, 12, 31),
        crl_number: SerialNumber::from(1),
        issuing_distribution_point: None,
        revoked_certs: Vec::new(),
        key_identifier_method: KeyIdMethod::Sha256,
    };
    Ok(list.signed_by(&issuer)?.der().to_vec())
}
