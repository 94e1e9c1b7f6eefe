//! Signs certificates with a CA's key, and copies the CA's name into them byte for byte.
//!
//! Verifiers compare the encoded names. rcgen keeps only one value for each attribute, so on its own it cannot name an
//! issuer such as `DC=com, DC=example, CN=Issuing CA`.

use rcgen::{CertificateParams, Issuer, KeyIdMethod, KeyPair, SigningKey as _};
use x509_parser::prelude::X509Certificate;

use crate::tls::pem_text;
use crate::x509;

/// The positions of the names in a version 3 `TBSCertificate` (RFC 5280, section 4.1).
const ISSUER_FIELD: usize = 3;
const SUBJECT_FIELD: usize = 5;

/// The private key of a CA, with the name and the key identifier from its certificate.
pub(crate) struct CaSigner {
    issuer: Issuer<'static, KeyPair>,
    key_id: KeyIdMethod,
    /// The DER-encoded subject of the CA.
    name: Vec<u8>,
}

impl CaSigner {
    pub(crate) fn new(certificate: &X509Certificate<'_>, key: KeyPair) -> Self {
        let key_id = x509::subject_key_id(certificate);
        let key_id = key_id.map_or(KeyIdMethod::Sha256, |id| KeyIdMethod::PreSpecified(id.to_vec()));

        let mut params = CertificateParams::default();
        params.key_identifier_method = key_id.clone();
        Self { issuer: Issuer::new(params, key), key_id, name: certificate.subject().as_raw().to_vec() }
    }

    /// Issues a certificate for `key`, and returns it as PEM.
    pub(crate) fn issue(&self, params: &CertificateParams, key: &KeyPair) -> Result<String, rcgen::Error> {
        let draft = params.signed_by(key, &self.issuer)?;
        self.sign_with_own_name(draft.der(), &[ISSUER_FIELD])
    }

    /// Issues a self-signed certificate with this CA's name and key, and returns it as PEM.
    pub(crate) fn issue_own_root(&self, mut params: CertificateParams) -> Result<String, rcgen::Error> {
        params.key_identifier_method = self.key_id.clone();
        let draft = params.self_signed(self.issuer.key())?;
        self.sign_with_own_name(draft.der(), &[ISSUER_FIELD, SUBJECT_FIELD])
    }

    /// Puts this CA's name into these `fields` of `draft`, and signs it again.
    fn sign_with_own_name(&self, draft: &[u8], fields: &[usize]) -> Result<String, rcgen::Error> {
        let parts = elements(draft)?;
        let [body, algorithm, _] = parts.as_slice() else { return Err(rcgen::Error::CouldNotParseCertificate) };

        let mut body = elements(body)?;
        for field in fields {
            body.get_mut(*field).ok_or(rcgen::Error::CouldNotParseCertificate)?.clone_from(&self.name);
        }
        let body = sequence(&body);

        let signature = self.issuer.key().sign(&body)?;
        let signature = yasna::construct_der(|writer| writer.write_bitvec_bytes(&signature, signature.len() * 8));
        Ok(pem_text(&sequence(&[body, algorithm.clone(), signature])))
    }
}

/// Returns the encoded elements of a DER sequence.
#[allow(clippy::redundant_closure_for_method_calls, reason = "the method's lifetimes are not general enough")]
fn elements(sequence: &[u8]) -> Result<Vec<Vec<u8>>, rcgen::Error> {
    let elements = yasna::parse_der(sequence, |reader| reader.collect_sequence_of(|element| element.read_der()));
    elements.map_err(|_| rcgen::Error::CouldNotParseCertificate)
}

fn sequence(elements: &[Vec<u8>]) -> Vec<u8> {
    yasna::construct_der(|writer| {
        writer.write_sequence(|sequence| {
            for element in elements {
                sequence.next().write_der(element);
            }
        });
    })
}
