//! Classifies the errors from an object store or from the connection to it, and suggests a next step for each kind.

use std::error::Error;
use std::fmt::{self, Display};

use aws_sdk_s3::error::{DisplayErrorContext, ProvideErrorMetadata, SdkError};
use aws_sdk_s3::operation::RequestId as _;
use aws_smithy_runtime_api::client::orchestrator::HttpResponse;
use quorate_base::error::{causes, diagnostic};
use quorate_base::text::escape_control;
use quorate_config::s3::S3Target;

use crate::store::s3::proxy;
use crate::store::s3::refusal::RefusalCause;

const GRANT_VERSION_RIGHTS: &str = "grant the access key s3:ListBucketVersions and s3:GetObjectVersion on this bucket";

/// A transfer has stopped, or has become too slow to count as moving.
#[derive(Debug, thiserror::Error)]
#[error("timed out waiting for data")]
pub(super) struct TransferStalled;

#[derive(Debug, thiserror::Error)]
#[error("the listing is cut off")]
pub(super) struct CutOffDocument;

#[derive(Clone, Copy, Debug, thiserror::Error)]
pub(super) enum ForbiddenWrite {
    #[error("nothing can be written with --s3-as-of")]
    PastView,
    #[error("this folder is not written to, because the cluster was restored from its earlier state")]
    SuspectFolder,
}

/// The category of an S3 error. It determines the exit code, the suggested next step, and whether to retry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum S3ErrorKind {
    /// The host name cannot be resolved, or the connection was refused or interrupted.
    Unreachable,
    Timeout,
    /// The TLS handshake failed, or the certificate is not trusted.
    Tls,
    /// The endpoint responded to the TLS handshake with something other than TLS.
    NotTls,
    /// The proxy is unreachable, or it rejected the request.
    Proxy,
    NoCredentials,
    /// The credentials are valid, but lack the required permission.
    Denied,
    /// The store does not recognize the access key or the session token.
    UnknownKey,
    /// The secret key does not match the access key.
    WrongSecret,
    /// The credentials have expired.
    Expired,
    ClockSkewed,
    NoBucket,
    NoObject,
    /// The bucket is in a different region. The value is that region, if the store has named it.
    OtherRegion(Option<String>),
    /// An object lock protects the object.
    Locked,
    /// The object is in an archive storage class and must be restored there before it can be read.
    Archived,
    /// The store is overloaded, or reported a server error.
    Throttled,
    /// The stored or received data differs from what was sent.
    ChecksumMismatch,
    /// A conditional request failed because the object has changed.
    Replaced,
    /// A different snapshot with the same name already exists in the bucket.
    NameConflict,
    /// The file to upload has changed since it was verified.
    SourceChanged,
    /// The store's responses are unusable, for example a listing that never ends.
    InvalidResponse,
    /// The store does not implement the request.
    Unsupported,
    /// The bucket or the store has no room.
    Full,
    /// An earlier state of the bucket was requested, but the store has not kept any.
    Unversioned,
    /// quorate has not sent the request, because the folder may have forged backups.
    SuspectFolder,
    Other,
}

/// A failed object storage operation. It is displayed as "cannot `act` `place`", followed by its cause.
#[derive(Debug)]
pub struct S3Error {
    act: Box<str>,
    place: Box<str>,
    pub kind: S3ErrorKind,
    why: Cause,
    /// The error code in the store's response, such as `NoSuchUpload`.
    store_code: Option<Box<str>>,
    /// The next step, if the store's response calls for another than `kind` does.
    remedy: Option<&'static str>,
}

/// The description of the underlying problem, which is the last error in the chain.
#[derive(Debug)]
struct Cause(String);

impl Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl Error for Cause {}

impl Display for S3Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cannot {} {}", self.act, self.place)
    }
}

impl Error for S3Error {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        Some(&self.why)
    }
}

impl S3Error {
    /// Creates an error for a failure to do `act` on `place`. Each text is reduced to one line, and control characters
    /// are escaped.
    #[must_use]
    pub fn new(act: impl Into<String>, place: impl Into<String>, kind: S3ErrorKind, why: impl Into<String>) -> Self {
        let clean = |text: String| escape_control(&one_line(&text));
        Self {
            act: clean(act.into()).into(),
            place: clean(place.into()).into(),
            kind,
            why: Cause(clean(why.into())),
            store_code: None,
            remedy: None,
        }
    }

    /// Creates an error for a client that could not be configured for `target`.
    pub(super) fn client_setup(target: &S3Target, kind: S3ErrorKind, why: impl Into<String>) -> Self {
        Self::new("connect to", target.host.clone(), kind, why)
    }

    /// Classifies an error from the AWS SDK.
    pub(super) fn from_sdk_error<E>(
        target: &S3Target,
        act: impl Into<String>,
        place: impl Into<String>,
        error: &SdkError<E, HttpResponse>,
    ) -> Self
    where
        E: ProvideErrorMetadata + Error + 'static,
    {
        let (kind, mut why) = classify(target, error);
        let is_about_request = !matches!(kind, S3ErrorKind::Proxy | S3ErrorKind::NoCredentials);
        if is_about_request && let Some(proxy) = proxy::proxy_host(target) {
            why = format!("{why}; the request went through the proxy {proxy}");
        }
        let store_code = error.as_service_error().and_then(|error| error.code()).map(Box::<str>::from);

        let message = error.as_service_error().and_then(|error| error.message()).unwrap_or_default();
        let status = error.raw_response().map(|response| response.status().as_u16());
        let is_general = matches!(kind, S3ErrorKind::Denied | S3ErrorKind::Throttled | S3ErrorKind::Other);
        let cause = match status {
            Some(status) if is_general => RefusalCause::of(status, store_code.as_deref().unwrap_or_default(), message),
            _ => None,
        };

        // A quota that refuses a read limits the traffic, so deleting backups would not help.
        let act: String = act.into();
        let is_read = ["read", "download", "list"].iter().any(|verb| act.starts_with(verb));
        let cause =
            cause.map(|cause| if cause == RefusalCause::Full && is_read { RefusalCause::UsageCap } else { cause });

        let kind = match cause {
            Some(RefusalCause::Full) => S3ErrorKind::Full,
            Some(RefusalCause::UnknownRegion) => S3ErrorKind::OtherRegion(None),
            _ => kind,
        };
        let lacks_version_rights = kind == S3ErrorKind::Denied && target.as_of_ms.is_some();
        let remedy = cause.map(RefusalCause::next_step).or(lacks_version_rights.then_some(GRANT_VERSION_RIGHTS));
        Self { store_code, remedy, ..Self::new(act, place, kind, why) }
    }

    pub(super) const fn has_remedy_from_store(&self) -> bool {
        self.remedy.is_some()
    }

    /// Checks whether the store responded with the S3 error code `code`.
    pub(super) fn has_store_code(&self, code: &str) -> bool {
        self.store_code.as_deref() == Some(code)
    }

    /// Returns true if the store rejected the credentials as expired.
    #[must_use]
    pub fn credentials_expired(&self) -> bool {
        matches!(self.kind, S3ErrorKind::Expired)
    }

    /// Returns true if the error may affect only one object, so that other objects in the store could still be
    /// readable.
    #[must_use]
    pub fn is_of_one_object(&self) -> bool {
        matches!(
            self.kind,
            S3ErrorKind::Archived
                | S3ErrorKind::Denied
                | S3ErrorKind::ChecksumMismatch
                | S3ErrorKind::Unsupported
                | S3ErrorKind::Other
                | S3ErrorKind::NoObject
        )
    }

    /// Returns true if looking up the credentials again might fix the error.
    #[must_use]
    pub fn is_about_credentials(&self) -> bool {
        matches!(
            self.kind,
            S3ErrorKind::Expired
                | S3ErrorKind::UnknownKey
                | S3ErrorKind::WrongSecret
                | S3ErrorKind::Denied
                | S3ErrorKind::NoCredentials
        )
    }

    /// Returns the next step to print in the output of `s3-check`. Unlike the usual next step, it never suggests
    /// running `s3-check`.
    pub(super) fn next_step_for_s3_check(&self) -> Option<String> {
        use quorate_base::error::Diagnostic as _;
        Some(match &self.kind {
            _ if self.remedy.is_some() => return self.next_step(),
            S3ErrorKind::Unreachable | S3ErrorKind::Timeout => {
                "check etcd-s3-endpoint, and test the connection from this server with curl -v".into()
            }
            S3ErrorKind::Denied => {
                "grant the access key s3:ListBucket, s3:GetObject, s3:PutObject, s3:DeleteObject and \
                 s3:AbortMultipartUpload on this bucket. If it already has them, check whether the bucket's policy \
                 requires etcd-s3-sse"
                    .into()
            }
            S3ErrorKind::ChecksumMismatch => {
                "do not store snapshots in this bucket, because the object store or a proxy (etcd-s3-proxy) alters \
                 the uploaded data"
                    .into()
            }
            // A missing object here is the test object that the check has just written.
            S3ErrorKind::NoObject | S3ErrorKind::Unsupported | S3ErrorKind::InvalidResponse | S3ErrorKind::Other => {
                "look up this response in the object store's documentation or in its log".into()
            }
            _ => return self.next_step(),
        })
    }

    /// Returns the description of the underlying problem.
    #[must_use]
    pub fn why(&self) -> &str {
        &self.why.0
    }
}

diagnostic! { S3Error {
    Self { kind: S3ErrorKind::Full, .. } => S3BucketFull("{}", RefusalCause::Full.next_step()),
    Self { kind: S3ErrorKind::Denied, remedy: Some(remedy), .. } => S3AccessDenied("{remedy}"),
    Self { kind: S3ErrorKind::OtherRegion(_), remedy: Some(remedy), .. } => S3WrongRegion("{remedy}"),
    Self { remedy: Some(remedy), .. } => S3RequestFailed("{remedy}"),
    Self { kind: S3ErrorKind::SuspectFolder, .. } => S3RequestFailed(
        "choose another folder. If nobody has tampered with this folder, run: quorate backups confirm"
    ),
    Self { kind: S3ErrorKind::Unversioned, .. } => S3Unsupported(
        "check the name and the time. If versioning was off, only the current objects are left, which may be forged"
    ),
    Self { kind: S3ErrorKind::Unreachable, .. } => S3Unreachable(
        "check etcd-s3-endpoint, and test the connection from this server with curl -v. Then run: quorate \
         etcd-snapshot s3-check"
    ),
    Self { kind: S3ErrorKind::Timeout, .. } => S3Timeout(
        "check etcd-s3-endpoint, and test the connection from this server with curl -v. If the link only pauses, \
         raise etcd-s3-timeout. Then run: quorate etcd-snapshot s3-check"
    ),
    Self { kind: S3ErrorKind::Tls, .. } => S3Tls(
        "set etcd-s3-endpoint-ca to the object store's CA certificate. If the object store uses plain HTTP, set \
         etcd-s3-insecure instead, which lets anyone on the network read backups that are not encrypted"
    ),
    Self { kind: S3ErrorKind::NotTls, .. } => S3Tls(
        "if the object store uses plain HTTP, set etcd-s3-endpoint to http://HOST:PORT, or set it to HOST:PORT and \
         enable etcd-s3-insecure. Anyone on the network can then read backups that are not encrypted. Otherwise, check \
         the port in etcd-s3-endpoint"
    ),
    Self { kind: S3ErrorKind::Proxy, .. } => S3Proxy(
        "check etcd-s3-proxy (`none` disables the proxy), HTTPS_PROXY and NO_PROXY. A proxy that needs a password is \
         set as http://USER:PASSWORD@HOST:PORT"
    ),
    Self { kind: S3ErrorKind::NoCredentials, .. } => S3NoCredentials(
        "set etcd-s3-access-key and etcd-s3-secret-key (in etcd-s3-config-file), or assign a role to this machine"
    ),
    Self { kind: S3ErrorKind::Denied, .. } => S3AccessDenied(
        "grant the access key the permissions that this command prints: quorate etcd-snapshot s3-check"
    ),
    Self { kind: S3ErrorKind::UnknownKey, .. } => S3UnknownAccessKey(
        "check etcd-s3-access-key, because the object store does not recognize the key"
    ),
    Self { kind: S3ErrorKind::WrongSecret, .. } => S3WrongSecretKey(
        "check etcd-s3-secret-key, and check that etcd-s3-region is the bucket's region"
    ),
    Self { kind: S3ErrorKind::Expired, .. } => S3CredentialsExpired(
        "get new credentials, or use a role, which renews them automatically. Changes to etcd-s3-config-file take \
         effect immediately. After changing config.yaml, run: systemctl reload quorate-server. After changing the \
         server's environment, run: systemctl restart quorate-server"
    ),
    Self { kind: S3ErrorKind::ClockSkewed, .. } => S3ClockSkewed(
        "correct this machine's clock, and keep it synchronized (timedatectl set-ntp true)"
    ),
    Self { kind: S3ErrorKind::NoBucket, .. } => S3BucketNotFound(
        "check the bucket's name, in etcd-s3-bucket or in the s3:// URL, or create the bucket"
    ),
    Self { kind: S3ErrorKind::NoObject, .. } => S3ObjectNotFound(
        "list the snapshots in the bucket: quorate etcd-snapshot ls --s3"
    ),
    Self { kind: S3ErrorKind::OtherRegion(Some(region)), .. } => S3WrongRegion("set etcd-s3-region to {region}"),
    Self { kind: S3ErrorKind::OtherRegion(None), .. } => S3WrongRegion(
        "set etcd-s3-region to the bucket's region, and etcd-s3-endpoint to an endpoint in that region"
    ),
    Self { kind: S3ErrorKind::Locked, .. } => S3ObjectLocked("wait until its object lock expires"),
    Self { kind: S3ErrorKind::Archived, .. } => S3ObjectArchived("restore the object from archive storage first"),
    Self { kind: S3ErrorKind::Throttled, .. } => S3Throttled(
        "try again later. If the error persists, check the object store's status, and any rate limit in front of it"
    ),
    Self { kind: S3ErrorKind::ChecksumMismatch, .. } => S3ChecksumMismatch(
        "do not use this copy. Try again, and test the object store: quorate etcd-snapshot s3-check"
    ),
    Self { kind: S3ErrorKind::Replaced, .. } => S3ObjectReplaced(
        "list the snapshots again, and specify the snapshot that you want: quorate etcd-snapshot ls --s3"
    ),
    Self { kind: S3ErrorKind::NameConflict, .. } => S3NameConflict(
        "check the existing snapshot: quorate etcd-snapshot ls --s3"
    ),
    Self { kind: S3ErrorKind::SourceChanged, .. } => S3SourceChanged(
        "save a new snapshot. To find out what is wrong with this snapshot, run: quorate etcd-snapshot verify --all"
    ),
    Self { kind: S3ErrorKind::InvalidResponse, .. } | Self { kind: S3ErrorKind::Unsupported, .. } => S3Unsupported(
        "test the object store: quorate etcd-snapshot s3-check"
    ),
    Self { kind: S3ErrorKind::Other, .. } => S3RequestFailed("test the object store: quorate etcd-snapshot s3-check"),
}}

fn classify<E>(target: &S3Target, error: &SdkError<E, HttpResponse>) -> (S3ErrorKind, String)
where
    E: ProvideErrorMetadata + Error + 'static,
{
    if let Some(refused) = causes(error).find_map(|cause| cause.downcast_ref::<ForbiddenWrite>()) {
        let kind = match refused {
            ForbiddenWrite::PastView => S3ErrorKind::Other,
            ForbiddenWrite::SuspectFolder => S3ErrorKind::SuspectFolder,
        };
        return (kind, refused.to_string());
    }
    if let Some(cut) = causes(error).find(|cause| cause.is::<CutOffDocument>()) {
        return (S3ErrorKind::InvalidResponse, cut.to_string());
    }

    // A response whose body was interrupted says nothing about the request.
    let is_interrupted = causes(error).any(|cause| cause.is::<TransferStalled>() || cause.is::<hyper::Error>());
    match error {
        _ if is_interrupted => transport_error(target, error),
        SdkError::TimeoutError(_) => (S3ErrorKind::Timeout, format!("{} did not respond in time", target.host)),
        SdkError::ServiceError(service) => {
            let meta = service.err().meta();
            let raw = service.raw();
            let request = meta.request_id().map_or_else(String::new, |id| format!(" (request {id})"));
            classify_response(target, raw, meta.code(), meta.message(), &request)
        }
        SdkError::ResponseError(response) => classify_response(target, response.raw(), None, None, ""),
        _ => transport_error(target, error),
    }
}

/// Classifies and describes an HTTP response that the SDK treated as an error.
fn classify_response(
    target: &S3Target,
    raw: &HttpResponse,
    code: Option<&str>,
    message: Option<&str>,
    request: &str,
) -> (S3ErrorKind, String) {
    let status = raw.status().as_u16();
    let region = raw.headers().get("x-amz-bucket-region").and_then(region_name);
    let code = code.unwrap_or_default();
    let message_text = message.unwrap_or_default();

    // A response from the store has an error code or a request ID. A proxy can respond in the store's place only over
    // plain HTTP.
    let is_anonymous = code.is_empty() && !raw.headers().contains_key("x-amz-request-id");
    let is_refusal = status == 407 || (matches!(status, 401 | 403) && is_anonymous && target.is_plain);
    if is_refusal && let Some(proxy) = proxy::proxy_host(target) {
        return (S3ErrorKind::Proxy, format!("the proxy {proxy} returned {status} for a request to {}", target.host));
    }

    let is_other_region = |named: &String| *named != target.region && Some(named) != target.environment_region.as_ref();
    let kind = match (code, status) {
        ("NoSuchBucket", _) => S3ErrorKind::NoBucket,
        ("InvalidAccessKeyId" | "InvalidToken" | "NotSignedUp", _) => S3ErrorKind::UnknownKey,
        ("SignatureDoesNotMatch", _) => S3ErrorKind::WrongSecret,
        ("ExpiredToken" | "ExpiredTokenException" | "TokenRefreshRequired" | "RequestExpired", _) => {
            S3ErrorKind::Expired
        }
        ("RequestTimeTooSkewed" | "RequestInTheFuture", _) => S3ErrorKind::ClockSkewed,
        (
            "AuthorizationHeaderMalformed"
            | "PermanentRedirect"
            | "IllegalLocationConstraintException"
            | "MovedPermanently",
            _,
        )
        | ("", 301 | 307 | 308) => S3ErrorKind::OtherRegion(region.clone().or_else(|| expected_region(message_text))),
        ("InvalidObjectState", _) => S3ErrorKind::Archived,
        ("ObjectLocked" | "ObjectLockedByBucketPolicy", _) => S3ErrorKind::Locked,
        ("AccessDenied", _) if mentions_object_lock(message_text) => S3ErrorKind::Locked,
        ("SlowDown" | "ServiceUnavailable" | "InternalError" | "TooManyRequests" | "RequestTimeout", _) => {
            S3ErrorKind::Throttled
        }
        ("NotImplemented" | "XNotImplemented" | "MethodNotAllowed", _) | (_, 501 | 405) => S3ErrorKind::Unsupported,
        ("PreconditionFailed" | "ConditionalRequestConflict", _) | (_, 412) => S3ErrorKind::Replaced,
        ("BadDigest" | "InvalidDigest" | "XAmzContentSHA256Mismatch", _) => S3ErrorKind::ChecksumMismatch,
        (_, 407) => S3ErrorKind::Proxy,
        // A HEAD response has no body, so it has no error code. A bucket in another region still names that region in a
        // header.
        ("NoSuchKey" | "NoSuchVersion" | "" | "NotFound", 404) => S3ErrorKind::NoObject,
        (_, 400 | 403) if region.as_ref().is_some_and(is_other_region) => S3ErrorKind::OtherRegion(region.clone()),
        (_, 401 | 403) => S3ErrorKind::Denied,
        (_, 429 | 500..) => S3ErrorKind::Throttled,
        _ => S3ErrorKind::Other,
    };

    let what = match (code, message_text) {
        ("", "") if raw.status().is_success() => {
            format!("{} returned {status} with an invalid response", target.host)
        }
        ("", "") => format!("{} returned {status}", target.host),
        (code, "") => format!("{} returned {status}, {code}", target.host),
        (code, message_text) => format!("{} returned {status}, {code}: {message_text}", target.host),
    };

    let more = match &kind {
        S3ErrorKind::OtherRegion(Some(region)) => {
            format!("; the bucket is in {region}, but etcd-s3-region is {}", target.region)
        }
        S3ErrorKind::ClockSkewed => "; this machine's clock and the object store's clock differ too much".into(),
        S3ErrorKind::Other if status == 400 && code.is_empty() && target.is_plain => {
            "; the endpoint may require TLS, but etcd-s3-insecure is set".into()
        }
        _ => String::new(),
    };

    (kind, format!("{what}{more}{request}"))
}

/// Extracts the region from a message such as `… expecting 'eu-west-1'`.
fn expected_region(message_text: &str) -> Option<String> {
    let (_, rest) = message_text.split_once("expecting '")?;
    rest.split_once('\'').and_then(|(region, _)| region_name(region))
}

/// Returns `text` if it is a valid region name. It comes from an untrusted response and is printed as a value to
/// configure, so it must be validated.
fn region_name(text: &str) -> Option<String> {
    let is_fine = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    let is_name = (1..=63).contains(&text.len()) && text.chars().all(is_fine);
    (is_name && text.starts_with(|c: char| c.is_ascii_alphanumeric())).then(|| text.to_owned())
}

/// Checks whether an error message blames an object lock, as opposed to a missing permission.
pub(super) fn mentions_object_lock(message_text: &str) -> bool {
    let message_text = message_text.to_lowercase();
    ["object lock", "worm protected", "legal hold", "object is locked", "retention period"]
        .iter()
        .any(|word| message_text.contains(word))
}

/// Joins the lines of a message, such as the SDK's list of credential providers, into one line.
fn one_line(text: &str) -> String {
    let mut joined = String::with_capacity(text.len());
    for line in text.lines().map(str::trim).filter(|line| !line.is_empty()) {
        joined.push_str(match joined.chars().last() {
            None => "",
            Some(':') => " ",
            Some(_) => "; ",
        });
        joined.push_str(line);
    }
    joined
}

/// Returns the message of the root cause of `error`.
pub(super) fn root_cause(error: &(dyn Error + 'static)) -> String {
    causes(error).last().map_or_else(|| error.to_string(), ToString::to_string)
}

/// Classifies and describes a request that got no response, because of the credentials, DNS, TLS, the proxy or the
/// connection.
fn transport_error<E: Error + 'static>(target: &S3Target, error: &SdkError<E, HttpResponse>) -> (S3ErrorKind, String) {
    let all: String = causes(error).map(|cause| format!("{}\n", cause.to_string().to_lowercase())).collect();
    let message_text = root_cause(error);
    let context = DisplayErrorContext(error).to_string().to_lowercase();
    let host = &target.host;

    if ["credential", "loading identity", "no providers in chain"].iter().any(|word| context.contains(word)) {
        return (S3ErrorKind::NoCredentials, format!("no credentials: {message_text}"));
    }

    if ["certificate", "unknownissuer", "tls", "handshake", "invalidcontenttype", "corrupt message"]
        .iter()
        .any(|word| all.contains(word))
    {
        if all.contains("corrupt message") || all.contains("invalidcontenttype") {
            return (S3ErrorKind::NotTls, format!("{host} does not seem to use TLS: {message_text}"));
        }
        return (S3ErrorKind::Tls, message_text);
    }

    if all.contains("connect")
        && let Some(proxy) = proxy::proxy_host(target)
    {
        return (S3ErrorKind::Proxy, format!("cannot connect to {host} through the proxy {proxy}: {message_text}"));
    }
    if all.contains("proxy") || all.contains("tunnel") {
        let proxy = proxy::proxy_host(target).map_or_default(|proxy| format!(" {proxy}"));
        return (S3ErrorKind::Proxy, format!("the proxy{proxy} refused the connection to {host}: {message_text}"));
    }

    if all.contains("timed out") || all.contains("timeout") || all.contains("minimum throughput") {
        return (S3ErrorKind::Timeout, format!("{host} did not respond in time: {message_text}"));
    }
    if all.contains("dns") || all.contains("lookup") || all.contains("name or service") {
        return (S3ErrorKind::Unreachable, format!("cannot resolve {host}: {message_text}"));
    }

    (S3ErrorKind::Unreachable, format!("the connection to {host} failed: {message_text}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `s3-check` must not advise running `s3-check`.
    #[test]
    fn the_check_does_not_send_to_itself() {
        for kind in [
            S3ErrorKind::Unreachable,
            S3ErrorKind::Timeout,
            S3ErrorKind::Tls,
            S3ErrorKind::NotTls,
            S3ErrorKind::Proxy,
            S3ErrorKind::NoCredentials,
            S3ErrorKind::Denied,
            S3ErrorKind::UnknownKey,
            S3ErrorKind::WrongSecret,
            S3ErrorKind::Expired,
            S3ErrorKind::ClockSkewed,
            S3ErrorKind::NoBucket,
            S3ErrorKind::NoObject,
            S3ErrorKind::OtherRegion(None),
            S3ErrorKind::Locked,
            S3ErrorKind::Archived,
            S3ErrorKind::Throttled,
            S3ErrorKind::ChecksumMismatch,
            S3ErrorKind::Replaced,
            S3ErrorKind::NameConflict,
            S3ErrorKind::SourceChanged,
            S3ErrorKind::InvalidResponse,
            S3ErrorKind::Unsupported,
            S3ErrorKind::Full,
            S3ErrorKind::Other,
        ] {
            let next = S3Error::new("reach", "s3://backups/", kind, "").next_step_for_s3_check().unwrap();
            assert!(!next.contains("s3-check"), "{next}");
        }
        let next = S3Error::new("read", "s3://backups/", S3ErrorKind::NoObject, "").next_step_for_s3_check().unwrap();
        assert!(!next.contains("ls --s3"), "its own object is no snapshot: {next}");
    }

    #[test]
    fn a_chain_of_credentials_is_one_line() {
        let message_text = "no providers in chain. Attempted:\n  Environment: not set\n  Profile: no file\n";
        let error = S3Error::new("get credentials for", "s3://backups/", S3ErrorKind::NoCredentials, message_text);
        assert_eq!(error.why(), "no providers in chain. Attempted: Environment: not set; Profile: no file");
    }
}
