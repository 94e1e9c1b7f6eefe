//! Provides S3 credentials, either from the configured keys or from the AWS default credential chain.
//!
//! A command runs in a different environment from the server that systemd started, so the server shares its credentials
//! with commands.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use aws_config::default_provider::credentials::DefaultCredentialsChain;
use aws_config::environment::EnvironmentVariableRegionProvider;
use aws_config::imds::region::ImdsRegionProvider;
use aws_config::meta::region::RegionProviderChain;
use aws_config::profile::ProfileFileRegionProvider;
use aws_config::provider_config::ProviderConfig;
use aws_credential_types::Credentials;
use aws_credential_types::provider::error::CredentialsError;
use aws_credential_types::provider::{self, ProvideCredentials, SharedCredentialsProvider, future};
use aws_sdk_s3::config::Region;
use parking_lot::Mutex;
use quorate_base::{clock, faults};
use quorate_config::s3::S3Target;
use serde::{Deserialize, Serialize};

use crate::store::s3::connector;
use crate::store::s3::connector::RequestTarget;
use crate::store::s3::error::{S3Error, S3ErrorKind, root_cause};

/// How long to wait for a credential provider, such as an external process, a role or a running server.
pub const CREDENTIALS_TIMEOUT: Duration = Duration::from_secs(60);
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

/// Wraps a credential provider with its own timeout, so that a slow provider is not mistaken for a slow object store.
#[derive(Clone, Debug)]
pub struct CachedCredentials {
    from: SharedCredentialsProvider,
    /// The credentials that were found when the bucket was opened. They are kept until their first use.
    found: Arc<Mutex<Option<Credentials>>>,
}

impl CachedCredentials {
    /// Uses the keys in `target` if there are any, then `provider` if it is given, and otherwise the AWS default
    /// credential chain.
    pub async fn new(target: &S3Target, provider: Option<SharedCredentialsProvider>) -> Result<Self, S3Error> {
        let from = if let Some(keys) = &target.keys {
            let token = keys.session_token.as_ref().map(|token| token.reveal().to_owned());
            let access_key = keys.access_key.reveal();
            let secret_key = keys.secret_key.reveal();
            let mut given = Credentials::new(access_key, secret_key, token, None, ACCESS_KEY_OPTION);
            given.set_property(CredentialSource(keys.source.to_owned()));
            SharedCredentialsProvider::new(given)
        } else if let Some(provider) = provider {
            provider
        } else {
            let around =
                ProviderConfig::default().with_http_client(connector::client(target, RequestTarget::Credentials)?);
            let chain = DefaultCredentialsChain::builder().region(sts_region(&around, target));
            SharedCredentialsProvider::new(chain.configure(around).build().await)
        };
        Ok(Self { from, found: Arc::default() })
    }

    async fn query_provider(&self) -> provider::Result {
        let timeout = faults::tunable("QUORATE_TEST_CREDENTIALS_MS", CREDENTIALS_TIMEOUT);
        match tokio::time::timeout(timeout, self.from.provide_credentials()).await {
            Ok(found) => found,
            Err(_) => Err(CredentialsError::provider_timed_out(timeout)),
        }
    }

    async fn take_cached_or_query(&self) -> provider::Result {
        let found = self.found.lock().take();
        match found {
            Some(found) => Ok(found),
            None => self.query_provider().await,
        }
    }

    /// Looks up the current credentials. Returns them together with a description of their source.
    pub async fn find(&self, target: &S3Target) -> Result<(Credentials, String), S3Error> {
        let found = self.query_provider().await.map_err(|error| {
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
        *self.found.lock() = Some(found.clone());
        Ok((found, source))
    }
}

impl ProvideCredentials for CachedCredentials {
    fn provide_credentials<'a>(&'a self) -> future::ProvideCredentials<'a>
    where
        Self: 'a,
    {
        future::ProvideCredentials::new(self.take_cached_or_query())
    }
}

/// Returns the sources of the region in which to assume a role. The machine's region comes first, because the bucket's
/// region may belong to another provider, or its STS endpoint may be unreachable from a private network.
fn sts_region(around: &ProviderConfig, target: &S3Target) -> RegionProviderChain {
    RegionProviderChain::first_try(EnvironmentVariableRegionProvider::new())
        .or_else(ProfileFileRegionProvider::builder().configure(around).build())
        .or_else(ImdsRegionProvider::builder().configure(around).build())
        .or_else(Region::new(target.region.clone()))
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
