//! Reports on the encryption and the signature of a verified snapshot, including one that no key here opens.

use std::fmt::Write as _;

use quorate_base::text::{escape_control, format_bytes};
use quorate_plan::authenticity::SignatureState;
use quorate_snapshot::list::ListedSnapshot;
use quorate_snapshot::protection::keyring::BackupKeys;
use quorate_snapshot::protection::signature::InvalidSignature;
use serde::Serialize;

use crate::cli::output;

/// The fields about encryption and signatures in JSON output. Fields may be added, but are never renamed.
#[derive(Debug, Serialize)]
pub(super) struct ProtectionItem {
    encrypted: bool,
    /// False if the snapshot is encrypted and no key here opens it, so that only its SHA-256 was checked.
    opened: bool,
    /// One of `valid`, `none`, `unknown-key` and `invalid`.
    signature: &'static str,
    #[serde(skip)]
    rows: String,
}

impl ProtectionItem {
    /// Checks the signature of a snapshot whose file has the SHA-256 `sha256`.
    ///
    /// # Errors
    /// If the signature names a known key, but does not match.
    pub(super) fn check(
        location: &str,
        listed: Option<&ListedSnapshot>,
        sha256: &str,
        encrypted: bool,
    ) -> Result<Self, InvalidSignature> {
        let manifest = listed.and_then(|listed| listed.manifest.as_ref()).filter(|found| found.sha256 == sha256);
        let signed = listed.zip(manifest).filter(|(_, manifest)| manifest.signature.is_some());
        let state = signed.map_or(SignatureState::Unsigned, |(listed, manifest)| {
            BackupKeys::load().check_signature(&listed.name, Some(manifest))
        });

        let mut rows = String::new();
        if encrypted {
            let keys = manifest.and_then(|manifest| manifest.encryption.as_ref());
            let _ = writeln!(rows, "  encrypted   {}", keys.map_or("yes".to_owned(), |keys| format!("for {keys}")));
        }

        let signature = match state {
            SignatureState::Invalid => return Err(InvalidSignature(location.to_owned())),
            SignatureState::Current => "valid",
            SignatureState::Former => "valid, made with a former token",
            SignatureState::Unsigned => "none",
            SignatureState::UnknownKey => "not checked, because its token is not available here",
        };
        let _ = writeln!(rows, "  signature   {signature}");

        Ok(Self { encrypted, opened: true, signature: state.word(), rows })
    }

    /// Returns the lines for text output.
    pub(super) fn rows(&self) -> &str {
        &self.rows
    }
}

/// An encrypted snapshot that matches the SHA-256 in its manifest, but that no key here opens.
#[derive(Debug, Serialize)]
pub(super) struct UnopenedItem {
    path: String,
    status: &'static str,
    size: u64,
    sha256: String,
    revision: i64,
    #[serde(flatten)]
    protection: ProtectionItem,
}

impl UnopenedItem {
    pub(super) fn check(path: String, listed: &ListedSnapshot) -> Result<Self, InvalidSignature> {
        let manifest = listed.manifest_or_minimal();
        let protection = ProtectionItem::check(&path, Some(listed), &manifest.sha256, true)?;
        let protection = ProtectionItem { opened: false, ..protection };
        Ok(Self {
            path,
            status: "good",
            size: listed.size,
            sha256: manifest.sha256,
            revision: manifest.revision,
            protection,
        })
    }

    pub(super) fn summary(&self) -> String {
        format!(
            "{}\n  size        {}\n  sha256      matches its manifest; to check the contents, add --identity or --token-file\n  \
             revision    {}\n{}",
            output::fit_to_terminal(&format!("{}: intact, not opened", escape_control(&self.path))),
            format_bytes(self.size),
            self.revision,
            self.protection.rows
        )
    }
}
