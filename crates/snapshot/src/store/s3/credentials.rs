//! Provides S3 credentials, either from the configured keys or from the AWS default credential chain.
//!
//! A command runs in a different environment from the server that systemd started, so the server shares its credentials
//! with commands.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use aws_config::default_provider::credentials::DefaultCredentialsChain;
use aws_config::environment::EnvironmentVariableRegionProvider;
use aws_config::imds::region::ImdsRegionProvider;
use aws_config::meta::region::RegionProviderChain;
use aws_config::profile::ProfileFileRegionProvider;
use aws_config::provider_config::ProviderConfig;
use aws_credential_types::Credentials;
use aws_credential_types::provider::error::CredentialsError;
use aws_credential_types::provider::{self, ProvideCredentials, SharedCredentialsProvider, future};
use aws_sdk_s3::config::{Region, SharedHttpClient};
use parking_lot::Mutex;
use quorate_base::{clock, faults};
use quorate_config::s3::S3Target;
use serde::{Deserialize, Serialize};

use crate::store::s3::connector;
use crate::store::s3::error::{S3Error, S3ErrorKind, root_cause};

/// How long to wait for a credential provider, such as an external process, a role or a running server.
pub const CREDENTIALS_TIMEOUT: Duration = Duration::from_secs(60);
/// How long credentials without an expiry time are used before they are looked up again.
const CREDENTIALS_TTL: Duration = Duration::from_secs(300);
/// Other credentials are looked up again this long before they expire.
const EXPIRY_MARGIN: Duration = Duration::from_secs(60);
/// The minimum time between two lookups that are caused by a denied request.
const DENIED_LOOKUP_INTERVAL: Duration = Duration::from_secs(2);
/// The provider name for keys that come from the configuration.
const ACCESS_KEY_OPTION: &str = "etcd-s3-access-key";

/// A description of where credentials came from, attached to them if the SDK's provider name is not enough.
#[derive(Clone, Debug)]
struct CredentialSource(String);

/// Credentials that the server passes to a command that runs as root, over the control socket.
#[derive(Serialize, Deserialize)]
pub struct SharedCredentials {
    access_key: String,
    secret_key: String,
    session_token: Option<String>,
    /// The expiry time in seconds since 1970.
    expires: Option<u64>,
    /// A description of where the server got the credentials.
    source: String,
}

impl SharedCredentials {
    /// Converts these credentials to the SDK's type, and labels them as coming from the running server.
    #[must_use]
    pub fn source_label(self) -> Credentials {
        let expires = self.expires.map(|seconds| UNIX_EPOCH + Duration::from_secs(seconds));
        let mut taken = Credentials::new(self.access_key, self.secret_key, self.session_token, expires, "shared");
        taken.set_property(CredentialSource(format!("{}, from the running server", self.source)));
        taken
    }
}

/// Where a client's credentials come from.
#[derive(Clone, Debug)]
enum CredentialOrigin {
    Provider(SharedCredentialsProvider),
    /// The AWS default chain. It only reads a profile once, so each lookup builds a new chain.
    DefaultChain {
        http: SharedHttpClient,
        region: String,
    },
}

/// The result of a lookup.
#[derive(Clone, Debug)]
struct FoundCredentials {
    credentials: Credentials,
    at: Instant,
}

impl FoundCredentials {
    fn is_fresh(&self) -> bool {
        match self.credentials.expiry() {
            Some(expiry) => {
                let left = expiry.duration_since(clock::now()).unwrap_or_default();
                // Short-lived credentials are used for half of their time, instead of being looked up for each request.
                left > EXPIRY_MARGIN.min(self.at.elapsed())
            }
            None => self.at.elapsed() < CREDENTIALS_TTL,
        }
    }
}

/// Keeps the credentials of a client and its clones, and looks them up again once they are old or have been rejected. A
/// lookup has its own timeout, so that a slow provider is not mistaken for a slow object store.
#[derive(Clone, Debug)]
pub struct CachedCredentials {
    origin: CredentialOrigin,
    found: Arc<Mutex<Option<FoundCredentials>>>,
    /// Held during a lookup, so that concurrent requests share its result.
    lookup: Arc<tokio::sync::Mutex<()>>,
}

impl CachedCredentials {
    /// Uses the keys in `target` if there are any, then `provider` if it is given, and otherwise the AWS default
    /// credential chain.
    #[allow(clippy::unused_async, reason = "the signature has been released")]
    pub async fn new(target: &S3Target, provider: Option<SharedCredentialsProvider>) -> Result<Self, S3Error> {
        let origin = if let Some(keys) = &target.keys {
            let token = keys.session_token.as_ref().map(|token| token.reveal().to_owned());
            let access_key = keys.access_key.reveal();
            let secret_key = keys.secret_key.reveal();
            let mut given = Credentials::new(access_key, secret_key, token, None, ACCESS_KEY_OPTION);
            given.set_property(CredentialSource(keys.source.to_owned()));
            CredentialOrigin::Provider(SharedCredentialsProvider::new(given))
        } else if let Some(provider) = provider {
            CredentialOrigin::Provider(provider)
        } else {
            let http = connector::credentials_client(target)?;
            CredentialOrigin::DefaultChain { http, region: target.region.clone() }
        };
        Ok(Self { origin, found: Arc::default(), lookup: Arc::default() })
    }

    async fn query_origin(&self) -> provider::Result {
        match &self.origin {
            CredentialOrigin::Provider(provider) => provider.provide_credentials().await,
            CredentialOrigin::DefaultChain { http, region } => {
                let around = ProviderConfig::default()
                    .with_behavior_version(Some(connector::sdk_behavior()))
                    .with_http_client(http.clone());
                let chain = DefaultCredentialsChain::builder().region(sts_region(&around, region));
                chain.configure(around).build().await.provide_credentials().await
            }
        }
    }

    async fn look_up(&self) -> provider::Result {
        let timeout = faults::tunable("QUORATE_TEST_CREDENTIALS_MS", CREDENTIALS_TIMEOUT);
        let found = tokio::time::timeout(timeout, Box::pin(self.query_origin())).await;
        let credentials = found.map_err(|_| CredentialsError::provider_timed_out(timeout))??;

        *self.found.lock() = Some(FoundCredentials { credentials: credentials.clone(), at: clock::monotonic() });
        Ok(credentials)
    }

    async fn cached_or_looked_up(&self) -> provider::Result {
        let _lookup = self.lookup.lock().await;
        let cached = self.found.lock().clone();
        if let Some(found) = cached.filter(FoundCredentials::is_fresh) {
            return Ok(found.credentials);
        }

        self.look_up().await.or_else(|error| {
            // Credentials that have neither expired nor been rejected outlast a provider that fails for a moment.
            let mut found = self.found.lock();
            let is_valid =
                |found: &&mut FoundCredentials| found.credentials.expiry().is_none_or(|at| at > clock::now());
            let found = found.as_mut().filter(is_valid).ok_or(error)?;
            found.at = clock::monotonic();
            Ok(found.credentials.clone())
        })
    }

    /// Discards the credentials if `error` shows that they may have been replaced.
    pub(super) fn note_failure(&self, error: &S3Error) {
        // A policy can deny many requests in a row, and each lookup may be a request to a provider.
        let min_age = if error.kind == S3ErrorKind::Denied { DENIED_LOOKUP_INTERVAL } else { Duration::ZERO };
        self.found.lock().take_if(|found| error.is_about_credentials() && found.at.elapsed() >= min_age);
    }

    /// Looks up the current credentials. Returns them together with a description of their source.
    pub async fn find(&self, target: &S3Target) -> Result<(Credentials, String), S3Error> {
        let found = self.look_up().await.map_err(|error| {
            let why = match &error {
                CredentialsError::ProviderTimedOut(late) => {
                    let seconds = late.timeout_duration().as_secs();
                    format!("no credentials: the provider did not respond within {seconds} s")
                }
                _ => format!("no credentials: {}", root_cause(&error)),
            };
            S3Error::new("find credentials for", target.to_string(), S3ErrorKind::NoCredentials, why)
        })?;
        let source =
            found.get_property::<CredentialSource>().map_or_else(|| describe_source(&found), |source| source.0.clone());
        Ok((found, source))
    }
}

impl ProvideCredentials for CachedCredentials {
    fn provide_credentials<'a>(&'a self) -> future::ProvideCredentials<'a>
    where
        Self: 'a,
    {
        future::ProvideCredentials::new(self.cached_or_looked_up())
    }
}

/// Returns the sources of the region in which to assume a role. The machine's region comes first, because the bucket's
/// region may belong to another provider, or its STS endpoint may be unreachable from a private network.
fn sts_region(around: &ProviderConfig, bucket_region: &str) -> RegionProviderChain {
    RegionProviderChain::first_try(EnvironmentVariableRegionProvider::new())
        .or_else(ProfileFileRegionProvider::builder().configure(around).build())
        .or_else(ImdsRegionProvider::builder().configure(around).build())
        .or_else(Region::new(bucket_region.to_owned()))
}

/// Looks up this process's credentials, so that they can be shared with a command for a limited time.
pub async fn export_credentials(target: &S3Target) -> Result<SharedCredentials, S3Error> {
    let (found, source) = CachedCredentials::new(target, None).await?.find(target).await?;
    Ok(SharedCredentials {
        access_key: found.access_key_id().to_owned(),
        secret_key: found.secret_access_key().to_owned(),
        session_token: found.session_token().map(str::to_owned),
        // Always set an expiry time, so that the command asks again and picks up newer credentials.
        expires: Some(clock::unix_seconds(found.expiry().unwrap_or_else(one_hour_from_now))),
        source,
    })
}

fn one_hour_from_now() -> SystemTime {
    clock::now() + Duration::from_secs(3600)
}

/// Returns a readable description of the provider that supplied `found`.
fn describe_source(found: &Credentials) -> String {
    // The SDK exposes the provider name only through `Debug`.
    let debug = format!("{found:?}");
    let name = debug.split_once("provider_name: \"").and_then(|(_, rest)| rest.split_once('"'));
    match name.map_or("", |(name, _)| name) {
        ACCESS_KEY_OPTION => ACCESS_KEY_OPTION.into(),
        "EnvironmentVariable" | "Environment" | "environment" => "the environment (AWS_ACCESS_KEY_ID)".into(),
        "ProfileFile" | "SharedCredentials" => "a profile (~/.aws)".into(),
        "WebIdentityToken" => "a web identity (AWS_WEB_IDENTITY_TOKEN_FILE)".into(),
        "CredentialProcess" => "a process (credential_process)".into(),
        "EcsContainer" => "the container's role".into(),
        "IMDSv2" | "Ec2InstanceMetadata" => "the instance's role (IMDSv2)".into(),
        "" => "an unknown provider".into(),
        other => other.to_owned(),
    }
}
