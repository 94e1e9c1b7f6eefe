//! Parses the entries of `client-certificates`. An entry is either a program's name, or a mapping that describes its
//! certificate.
//!
//! A mapping in a file is first converted to a single line of YAML, so that files, flags, environment variables and
//! `--print-config` all use the same form.

use std::path::PathBuf;

use quorate_base::text::escape_control;
use quorate_pki::client_cert;
use quorate_pki::client_cert::{ClientCertSpec, DEFAULT_KEY_MODE, DEFAULT_VALIDITY_DAYS};

use crate::yaml::{SyntaxError, YamlNode, YamlValue};
use crate::{suggest, yaml};

const FIELDS: [&str; 7] = ["name", "owner", "directory", "user", "mode", "days", "command"];

/// A client certificate that the server issues and renews for an application.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientCertificate {
    pub certificate: ClientCertSpec,
    /// The shell command to run after the certificate changes, for programs that read their certificate only at
    /// startup.
    pub command: Option<String>,
}

/// Converts a mapping to a single line of JSON, which is also valid YAML.
pub(super) fn mapping_to_text(entries: &[(YamlNode, YamlNode)]) -> Result<String, SyntaxError> {
    let mut fields = serde_json::Map::new();
    let has_name = entries
        .iter()
        .any(|(key, _)| matches!(&key.value, YamlValue::Text(key) if key.trim().eq_ignore_ascii_case("name")));

    for (key, value) in entries {
        let line = key.line;
        let YamlValue::Text(key) = &key.value else {
            return Err(SyntaxError { line, message: "a key must be a string".into() });
        };

        let is_field = FIELDS.contains(&key.trim().to_lowercase().as_str());
        let value = match &value.value {
            YamlValue::Text(text) => text.clone(),
            YamlValue::Map(_) | YamlValue::Nothing if !is_field && !has_name => {
                let key = escape_control(key);
                return Err(SyntaxError {
                    line,
                    message: format!(
                        "write `- name: {key}` instead of `{key}:`, and align its other fields with `name`"
                    ),
                });
            }
            YamlValue::Nothing => continue,
            _ => return Err(SyntaxError { line, message: format!("`{}` must have one value", escape_control(key)) }),
        };

        if fields.insert(key.clone(), value.into()).is_some() {
            return Err(SyntaxError { line, message: format!("`{}` is given twice", escape_control(key)) });
        }
    }

    Ok(serde_json::Value::Object(fields).to_string())
}

/// Parses one entry. The default directory for the certificate is derived from `data_dir`.
pub(super) fn parse(text: &str, data_dir: &std::path::Path) -> Result<ClientCertificate, String> {
    let fields = parse_fields(text)?;
    let of = |name: &str| fields.iter().find(|(field, _)| field == name).map(|(_, text)| text.as_str());
    let read = |name: &str, text: &str, parse: &dyn Fn(&str) -> Result<String, String>| {
        parse(text).map_err(|rule| format!("`{name}` {rule}, not `{}`", escape_control(text)))
    };

    let name = of("name").ok_or("needs the `name` of a program")?;
    let name = read("name", name, &client_cert::parse_name)?;
    let mode = of("mode")
        .map_or(Ok(DEFAULT_KEY_MODE), |text| client_cert::parse_mode(text).map_err(|rule| format!("`mode` {rule}")))?;
    let days = of("days").map_or(Some(DEFAULT_VALIDITY_DAYS), |text| {
        text.parse().ok().filter(|days| client_cert::VALIDITY_DAYS_RANGE.contains(days))
    });

    let certificate = ClientCertSpec {
        user: of("user").map(|text| read("user", text, &client_cert::parse_user)).transpose()?,
        owner: of("owner").map(str::to_owned),
        dir: match of("directory").map(PathBuf::from) {
            Some(dir) if !dir.is_absolute() => return Err("`directory` must be an absolute path".into()),
            Some(dir) => dir,
            None => client_cert::default_dir(data_dir, &name),
        },
        mode,
        days: days.ok_or_else(|| {
            format!(
                "`days` must be from {} to {}",
                client_cert::VALIDITY_DAYS_RANGE.start(),
                client_cert::VALIDITY_DAYS_RANGE.end()
            )
        })?,
        name,
    };
    Ok(ClientCertificate { certificate, command: of("command").map(str::to_owned) })
}

/// Returns the name and value of each field that has a value.
fn parse_fields(text: &str) -> Result<Vec<(String, String)>, String> {
    if !text.trim_start().starts_with('{') {
        return Ok(vec![("name".into(), text.trim().to_owned())]);
    }

    let entries = yaml::read(text).map_err(|error| format!("is not valid YAML: {}", error.message))?;
    let mut fields = Vec::new();
    for (key, value) in entries {
        let YamlValue::Text(key) = key.value else {
            return Err("must be `name: value` pairs".into());
        };

        let key = key.trim().to_lowercase();
        if !FIELDS.contains(&key.as_str()) {
            let meant = match key.as_str() {
                "dir" | "out" | "path" => Some("directory"),
                _ => suggest::closest(&key, FIELDS.into_iter()),
            };
            let hint = meant.map_or_else(
                || format!("valid fields are {}", FIELDS.join(", ")),
                |meant| format!("did you mean `{meant}`?"),
            );
            return Err(format!("has an unknown field `{}`; {hint}", escape_control(&key)));
        }

        match value.value {
            YamlValue::Text(text) if !text.trim().is_empty() => fields.push((key, text.trim().to_owned())),
            YamlValue::Text(_) | YamlValue::Nothing => {}
            _ => return Err(format!("`{key}` must have one value")),
        }
    }

    Ok(fields)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    fn parse(text: &str) -> Result<ClientCertificate, String> {
        super::parse(text, Path::new("/var/lib/quorate"))
    }

    #[test]
    fn a_name_is_enough_and_the_rest_is_said_by_name() {
        let short = parse("patroni").unwrap();
        assert_eq!(short.certificate.dir, Path::new("/var/lib/quorate-clients/patroni"));
        assert_eq!((short.certificate.mode, short.certificate.days), (0o600, 365));
        let long = parse(
            "{name: patroni, owner: 'postgres:ssl', Directory: /srv/p, mode: 0640, days: 30, user: , command: \"a, b\"}",
        );
        let ClientCertificate { certificate, command } = long.unwrap();
        assert_eq!((certificate.owner.as_deref(), certificate.user), (Some("postgres:ssl"), None));
        assert_eq!((certificate.dir.as_path(), certificate.mode, certificate.days), (Path::new("/srv/p"), 0o640, 30));
        assert_eq!(command.as_deref(), Some("a, b"));
    }

    #[test]
    fn what_is_wrong_is_named() {
        for (text, expected) in [
            ("{owner: postgres}", "needs the `name`"),
            ("{name: a b}", "`name` must be at most 64 letters"),
            ("quorate:launcher", "`name` must be at most 64 letters"),
            ("../x", "`name` must be at most 64 letters"),
            ("{name: a, dir: /x}", "did you mean `directory`?"),
            ("{name: a, ownr: b}", "did you mean `owner`?"),
            ("{name: a, directory: x}", "absolute"),
            ("{name: a, mode: 0644}", "`mode` must be"),
            ("{name: a, days: 0}", "from 1 to 3650"),
            ("{name: [a]}", "one value"),
            ("{name: a", "not valid YAML"),
        ] {
            let problem = parse(text).unwrap_err();
            assert!(problem.contains(expected), "{text}: {problem}");
        }
    }
}
