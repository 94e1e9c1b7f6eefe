//! Represents a connection string as a list of named parameters, as libpq does. The user, the hosts and the database
//! are also parameters.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The parameters whose values are never shown.
pub(super) const SECRET_PARAMETERS: [&str; 5] =
    ["password", "sslpassword", "oauth_client_secret", "scram_client_key", "scram_server_key"];

/// The parameters that name the files for TLS.
pub(super) const TLS_FILE_PARAMETERS: [&str; 3] = ["sslrootcert", "sslcert", "sslkey"];

/// One connection parameter, together with the source that set it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ConnectionParameter {
    /// The name in lower case. An alias is replaced by libpq's name for the parameter.
    pub name: String,
    pub value: String,
    /// The name as the user wrote it, for messages.
    #[serde(skip)]
    pub spelling: String,
    /// The environment variable or service file that set the parameter. It is `None` for the endpoint itself and for
    /// defaults.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<String>,
}

impl ConnectionParameter {
    pub(super) fn new(spelling: &str, value: &str) -> Self {
        let name = spelling.to_ascii_lowercase();
        let is_on = || parse_bool(value) == Some(true);
        let (name, value) = match name.as_str() {
            "database" => ("dbname", value),
            "tls" | "ssl-mode" | "ssl_mode" => ("sslmode", value),
            "ssl" | "requiressl" if is_on() => ("sslmode", "require"),
            "requiressl" => ("sslmode", "prefer"),
            "ssl-ca" | "ssl_ca" => ("sslrootcert", value),
            "ssl-cert" | "ssl_cert" => ("sslcert", value),
            "ssl-key" | "ssl_key" => ("sslkey", value),
            other => (other, value),
        };
        Self { name: name.to_owned(), value: value.to_owned(), spelling: spelling.to_owned(), source: None }
    }

    /// Returns the value in lower case, for a parameter that takes a case-insensitive keyword.
    pub(super) fn keyword(&self) -> String {
        self.value.to_ascii_lowercase()
    }

    /// Returns an error about this parameter. `why` continues a sentence that begins with its name.
    pub(super) fn error(&self, why: &'static str) -> EndpointError {
        let name = if self.spelling.is_empty() { &self.name } else { &self.spelling };
        let source = self.source.as_ref().map_or_default(|source| format!(" (from {source})"));
        EndpointError { subject: Some(format!("the parameter `{name}`{source}")), why }
    }
}

/// Parses a boolean in any of the forms that libpq and Go's driver use.
pub(super) fn parse_bool(value: &str) -> Option<bool> {
    match value.to_ascii_lowercase().as_str() {
        "1" | "true" | "on" | "yes" => Some(true),
        "0" | "false" | "off" | "no" => Some(false),
        _ => None,
    }
}

/// Parameters with distinct names, in the order in which they were set.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ConnectionParameters(Vec<ConnectionParameter>);

impl fmt::Debug for ConnectionParameters {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.0.iter().map(|parameter| &parameter.name)).finish()
    }
}

impl ConnectionParameters {
    pub(super) fn iter(&self) -> impl Iterator<Item = &ConnectionParameter> {
        self.0.iter()
    }

    pub(super) fn find(&self, name: &str) -> Option<&ConnectionParameter> {
        self.0.iter().find(|parameter| parameter.name == name)
    }

    /// Returns the value, unless it is empty: an empty value selects the default.
    pub(super) fn value(&self, name: &str) -> Option<&str> {
        self.find(name).map(|parameter| parameter.value.as_str()).filter(|value| !value.is_empty())
    }

    /// Adds a parameter, which replaces an earlier parameter of the same name.
    pub(super) fn insert(&mut self, parameter: ConnectionParameter) {
        self.remove(&parameter.name);
        self.0.push(parameter);
    }

    pub(super) fn set(&mut self, name: &str, value: &str) {
        self.insert(ConnectionParameter::new(name, value));
    }

    /// Adds a parameter from a source of lower precedence, unless it is set already.
    pub(super) fn inherit(&mut self, parameter: ConnectionParameter) {
        if self.find(&parameter.name).is_none() {
            self.0.push(parameter);
        }
    }

    pub(super) fn set_default(&mut self, name: &str, value: &str) {
        if self.value(name).is_none() {
            self.set(name, value);
        }
    }

    pub(super) fn remove(&mut self, name: &str) {
        self.0.retain(|parameter| parameter.name != name);
    }

    /// Makes the paths of the TLS files independent of the working directory of the process that opens them.
    pub(super) fn make_paths_absolute(&mut self) {
        for parameter in self.0.iter_mut().filter(|parameter| TLS_FILE_PARAMETERS.contains(&parameter.name.as_str())) {
            if parameter.keyword() != "system"
                && let Ok(path) = std::path::absolute(&parameter.value)
            {
                parameter.value = path.display().to_string();
            }
        }
    }
}

/// The reason why a connection string is invalid. It never contains a value from the string, because that value could
/// be part of the password.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EndpointError {
    /// A description of the invalid parameter. If it is `None`, `why` is a complete sentence.
    subject: Option<String>,
    why: &'static str,
}

impl EndpointError {
    pub(super) const fn new(why: &'static str) -> Self {
        Self { subject: None, why }
    }

    /// Returns a description without the parameter's name, for functions whose error type is `&'static str`.
    pub(super) const fn summary(&self) -> &'static str {
        match self.subject {
            Some(_) => {
                "a parameter is not supported or has an invalid value; to see which, run: quorate server \
                 --print-config"
            }
            None => self.why,
        }
    }
}

impl fmt::Display for EndpointError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.subject {
            Some(subject) => write!(f, "{subject} {}", self.why),
            None => f.write_str(self.why),
        }
    }
}
