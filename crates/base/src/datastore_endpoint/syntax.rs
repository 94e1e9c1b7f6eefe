//! Splits a connection string into parameters without interpreting them, and masks its password for display.
//!
//! PostgreSQL uses URLs, which may list several hosts (see "Connection URIs" in its manual). MySQL uses the data source
//! names of Go's driver (go-sql-driver/mysql), in which the password is not encoded and may contain any character. URLs
//! are also accepted for MySQL.

use super::endpoint::DatabaseKind;
use super::parameters::{ConnectionParameter, ConnectionParameters, EndpointError, SECRET_PARAMETERS};
use crate::text::percent_decode;

/// The default MySQL socket, which is the same as in kine.
const MYSQL_SOCKET: &str = "/var/run/mysqld/mysqld.sock";
const MYSQL_PROTOCOLS: [&str; 4] = ["tcp", "tcp4", "tcp6", "unix"];

pub(super) const BAD_PORT_MESSAGE: &str = "the port must be a number up to 65535. If the URL contains a password, write / as %2F, ? as %3F and @ as %40 in \
     the password";
const BAD_PARAMETER_MESSAGE: &str = "each parameter must be NAME=VALUE, where NAME contains only letters, digits, \
     dots and underscores. If the URL contains a password, write ? as %3F and @ as %40 in the password";

/// The parts of the text after the scheme, still encoded. `credentials` is always a prefix of that text, and `query` is
/// always a suffix.
struct Parts<'a> {
    credentials: Option<&'a str>,
    location: Location<'a>,
    database: &'a str,
    query: &'a str,
}

enum Location<'a> {
    /// The hosts of a URL, whose credentials are percent-encoded.
    Url(&'a str),
    Tcp(&'a str),
    Unix(&'a str),
}

fn split_endpoint(kind: DatabaseKind, text: &str) -> Result<Parts<'_>, EndpointError> {
    match kind {
        DatabaseKind::Postgres => Ok(split_url(text)),
        DatabaseKind::Mysql => split_at_protocol(text).map_or_else(|| split_without_protocol(text), Ok),
    }
}

/// Splits text of the form `[user[:password]@][host[:port],…][/database][?parameters]`.
fn split_url(text: &str) -> Parts<'_> {
    let query_start = text.find('?').and_then(|first| match end_of_password_around(text, first) {
        Some(end) => text[end..].find('?').map(|offset| end + offset),
        None => Some(first),
    });
    let (address, query) = query_start.map_or((text, ""), |start| (&text[..start], &text[start + 1..]));
    // A password that is not encoded may contain an `@` or a `/`.
    let (credentials, rest) = split_credentials(address);
    let (hosts, database) = rest.split_once('/').unwrap_or((rest, ""));
    Parts { credentials, location: Location::Url(hosts), database, query }
}

/// If the `?` at `mark` is part of a password, which psql allows, returns the position of the `@` that ends the
/// password.
fn end_of_password_around(text: &str, mark: usize) -> Option<usize> {
    let before = &text[..mark];
    let end = mark + text[mark..].find('@')?;
    let after = &text[mark + 1..end];
    // In `db:5432?user=name@tenant`, the `@` belongs to a parameter's value.
    let ends_with_port = before.rsplit(':').next().is_some_and(|port| port.parse::<u16>().is_ok());
    let is_in_value = ends_with_port && after.contains('=');
    (before.contains(':') && !before.contains(['@', '/']) && !after.contains('/') && !is_in_value).then_some(end)
}

fn split_credentials(address: &str) -> (Option<&str>, &str) {
    address.rsplit_once('@').map_or((None, address), |(credentials, rest)| (Some(credentials), rest))
}

/// Splits text of the form `[user[:password]@]protocol(address)[/database][?parameters]`. The last match is used,
/// because the password may also look like `protocol(address)`.
fn split_at_protocol(text: &str) -> Option<Parts<'_>> {
    let mut starts = text.rmatch_indices('@').map(|(at, _)| at + 1).chain([0]);
    starts.find_map(|start| {
        let (protocol, rest) = text[start..].split_once('(')?;
        let protocol = MYSQL_PROTOCOLS.into_iter().find(|known| known.eq_ignore_ascii_case(protocol))?;
        let ends_address = |(at, _): &(usize, &str)| rest[at + 1..].chars().next().is_none_or(|c| "/?".contains(c));
        let (end, _) = rest.match_indices(')').find(ends_address)?;
        let address = &rest[..end];
        let rest = &rest[end + 1..];
        let (path, query) = rest.split_once('?').unwrap_or((rest, ""));
        Some(Parts {
            credentials: start.checked_sub(1).map(|end| &text[..end]),
            location: if protocol == "unix" { Location::Unix(address) } else { Location::Tcp(address) },
            database: path.strip_prefix('/').unwrap_or(path),
            query,
        })
    })
}

/// Splits text of the form `[user[:password]@][protocol|host[:port]]/database[?parameters]`, working from the right.
fn split_without_protocol(text: &str) -> Result<Parts<'_>, EndpointError> {
    let last_slash = text.rfind('/').unwrap_or(text.len());
    let host_start = text[..last_slash].rfind('@').map_or(0, |at| at + 1);
    let (credentials, _) = split_credentials(&text[..host_start]);
    let rest = &text[host_start..];
    let (path, query) = rest.split_once('?').unwrap_or((rest, ""));
    let (place, database) = path.split_once('/').unwrap_or((path, ""));
    let location = match place.to_ascii_lowercase().as_str() {
        "" | "tcp" => Location::Tcp(""),
        "unix" => Location::Unix(""),
        other => match other.split_once('(') {
            None => Location::Url(place),
            Some((protocol, _)) if MYSQL_PROTOCOLS.contains(&protocol) => {
                return Err(EndpointError::new("the address after tcp( or unix( must end with a closing parenthesis"));
            }
            Some(("", address)) if address.ends_with(')') => Location::Tcp(&place[1..place.len() - 1]),
            Some(_) => return Err(EndpointError::new("the protocol must be tcp or unix")),
        },
    };
    Ok(Parts { credentials, location, database, query })
}

/// Parses the text after the scheme into parameters. Defaults are not included.
pub(super) fn parameters(kind: DatabaseKind, text: &str) -> Result<ConnectionParameters, EndpointError> {
    let parts = split_endpoint(kind, text)?;
    let mut all = ConnectionParameters::default();
    let mut set = |name, value: String| {
        if !value.is_empty() {
            all.set(name, &value);
        }
    };

    if let Some(credentials) = parts.credentials {
        let (user, password) = credentials.split_once(':').unwrap_or((credentials, ""));
        let decode: fn(&str) -> String =
            if matches!(parts.location, Location::Url(_)) { percent_decode } else { str::to_owned };
        set("user", decode(user));
        set("password", decode(password));
    }
    set("dbname", percent_decode(parts.database));

    match parts.location {
        Location::Url(list) | Location::Tcp(list) if !text.is_empty() || kind == DatabaseKind::Postgres => {
            let list: Vec<String> = list.split(',').filter(|host| !host.is_empty()).map(percent_decode).collect();
            let (hosts, ports): (Vec<&str>, Vec<&str>) =
                list.iter().map(|host| split_port(host)).map(|address| (address.host, address.port)).unzip();
            set("host", hosts.join(","));
            if ports.iter().any(|port| !port.is_empty()) {
                set("port", ports.join(","));
            }
        }
        Location::Unix(path) if !path.is_empty() => set("socket", path.to_owned()),
        _ => set("socket", MYSQL_SOCKET.to_owned()),
    }

    if kind == DatabaseKind::Postgres && parts.query.split('&').any(|pair| !pair.is_empty() && !pair.contains('=')) {
        return Err(EndpointError::new(BAD_PARAMETER_MESSAGE));
    }
    for (name, value) in query_pairs(parts.query) {
        let name = percent_decode(name);
        if name.is_empty() || !name.chars().all(|c| c.is_ascii_alphanumeric() || "_.-".contains(c)) {
            return Err(EndpointError::new(BAD_PARAMETER_MESSAGE));
        }
        let value = if is_plus_a_space(kind, &name, value) { form_decode(value) } else { percent_decode(value) };
        all.insert(ConnectionParameter::new(&name, &value));
    }

    Ok(all)
}

/// Parses the parameters as quorate 0.2.0 did, including its defaults. That version ignored libpq's environment
/// variables.
pub(super) fn parameters_as_in_0_2(kind: DatabaseKind, text: &str) -> Result<ConnectionParameters, EndpointError> {
    let mut all = parameters(kind, text)?;
    if kind == DatabaseKind::Mysql {
        return Ok(all);
    }

    let mut hosts = Vec::new();
    let mut has_port = false;
    for (name, value) in query_pairs(split_url(text).query) {
        match name {
            "host" => hosts.push(form_decode(value)),
            "port" => has_port = true,
            _ => all.set(name, &form_decode(value)),
        }
    }
    if !hosts.is_empty() {
        all.set("host", &hosts.join(","));
    }

    // In that version, the URL's port did not apply to `host=`, and no port applied to a socket.
    let has_only_sockets = all.value("host").is_some_and(|hosts| hosts.split(',').all(|host| host.starts_with('/')));
    if (!hosts.is_empty() && !has_port) || (has_only_sockets && has_port) {
        all.remove("port");
    }

    if text.is_empty() {
        all.set("password", "postgres");
    }
    for (name, value) in [("user", "postgres"), ("host", "localhost"), ("port", "5432"), ("dbname", "quorate")] {
        all.set_default(name, value);
    }
    Ok(all)
}

/// Returns the names and values in a query, still encoded. Go's driver skips a name without `=`.
fn query_pairs(query: &str) -> impl Iterator<Item = (&str, &str)> {
    query.split('&').filter_map(|pair| pair.split_once('='))
}

/// Checks whether a `+` in a parameter's value stands for a space. Go encodes a space as `+`, whereas psql takes `+`
/// literally. psql's interpretation is used for every parameter that psql accepts.
fn is_plus_a_space(kind: DatabaseKind, name: &str, value: &str) -> bool {
    const TEXTS_OF_LIBPQ: [&str; 10] = [
        "user",
        "password",
        "dbname",
        "database",
        "host",
        "passfile",
        "service",
        "servicefile",
        "application_name",
        "fallback_application_name",
    ];
    match (kind, name.to_ascii_lowercase().as_str()) {
        // `-c+name=value` can only have been encoded by Go.
        (DatabaseKind::Postgres, "options") => value.starts_with("-c+"),
        (DatabaseKind::Postgres, name) => !TEXTS_OF_LIBPQ.contains(&name) && !name.starts_with("ssl"),
        // A time zone such as '+00:00' never contains a space.
        (DatabaseKind::Mysql, name) => name != "time_zone",
    }
}

/// The two parts of a host's address.
pub(super) struct HostAndPort<'a> {
    pub host: &'a str,
    /// The port, which is empty if the address has none.
    pub port: &'a str,
}

/// Splits `host:port`, `[address]:port` or `/directory:port`.
pub(super) fn split_port(text: &str) -> HostAndPort<'_> {
    if let Some((host, rest)) = text.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        return HostAndPort { host, port: rest.strip_prefix(':').unwrap_or(rest) };
    }
    match text.rsplit_once(':') {
        Some((_, port)) if text.starts_with('/') && port.parse::<u16>().is_err() => {
            HostAndPort { host: text, port: "" }
        }
        // An IPv6 address without brackets has no port.
        Some((host, port)) if !host.contains(':') => HostAndPort { host, port },
        _ => HostAndPort { host: text, port: "" },
    }
}

/// Returns the text with its passwords replaced by `***`, or `None` if it is not clear where the password ends.
pub(super) fn masked(kind: DatabaseKind, text: &str) -> Option<String> {
    let parts = split_endpoint(kind, text).ok()?;
    let credentials = parts.credentials.unwrap_or_default();
    let middle = &text[credentials.len()..text.len() - parts.query.len()];
    let mut has_stray_at = middle.matches('@').count() > usize::from(parts.credentials.is_some());
    let mut query = Vec::new();
    for pair in parts.query.split('&') {
        let (spelling, value) = pair.split_once('=').unwrap_or((pair, ""));
        let name = percent_decode(spelling).to_ascii_lowercase();
        let is_secret = SECRET_PARAMETERS.contains(&name.as_str()) && !value.is_empty();
        has_stray_at |= !is_secret && name != "user" && pair.contains('@');
        query.push(if is_secret { format!("{spelling}=***") } else { pair.to_owned() });
    }
    if has_stray_at && matches!(parts.location, Location::Url(_)) {
        return None;
    }
    let credentials = match credentials.split_once(':') {
        Some((user, password)) if !password.is_empty() => format!("{user}:***"),
        _ => credentials.to_owned(),
    };
    Some(format!("{credentials}{middle}{}", query.join("&")))
}

fn form_decode(text: &str) -> String {
    percent_decode(&text.replace('+', " "))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn only_the_password_is_masked() {
        for (kind, text, expected) in [
            (DatabaseKind::Postgres, "u:secret@db:5/K?sslmode=Disable", Some("u:***@db:5/K?sslmode=Disable")),
            (DatabaseKind::Postgres, "u:se?cr=et@db/k", Some("u:***@db/k")),
            (DatabaseKind::Postgres, "u:se@cr/et@db/k", Some("u:***@db/k")),
            (
                DatabaseKind::Postgres,
                "db/k?user=a@b&PassWord=x@y&sslpassword=z",
                Some("db/k?user=a@b&PassWord=***&sslpassword=***"),
            ),
            (DatabaseKind::Postgres, "db/k?pass%77ord=x", Some("db/k?pass%77ord=***")),
            (DatabaseKind::Postgres, "u@db/k", Some("u@db/k")),
            (DatabaseKind::Postgres, "u:12/sec?r=et@db/k", None),
            (DatabaseKind::Postgres, "u:se@cr?e=t@db/k", None),
            (DatabaseKind::Mysql, "u:a@b/c?d@tcp(db)/k?loc=Asia/Tokyo", Some("u:***@tcp(db)/k?loc=Asia/Tokyo")),
            (DatabaseKind::Mysql, "u:12/secret@db", None),
        ] {
            assert_eq!(masked(kind, text).as_deref(), expected, "{text}");
        }
    }

    proptest! {
        #[test]
        fn any_mysql_password_is_kept_and_masked(password in "[ -~é]{1,20}") {
            let text = format!("u:{password}@tcp(db)/k?ssl-ca=/etc/ca.pem");
            let found = parameters(DatabaseKind::Mysql, &text).unwrap();
            prop_assert_eq!(found.value("password"), Some(password.as_str()));
            prop_assert_eq!(masked(DatabaseKind::Mysql, &text).unwrap(), "u:***@tcp(db)/k?ssl-ca=/etc/ca.pem");
        }

        #[test]
        fn no_text_causes_a_panic(text in "(tcp|unix|host=|é|İ|[a1@:/?&=,%()\\[\\]]){0,14}") {
            for kind in [DatabaseKind::Postgres, DatabaseKind::Mysql] {
                let _ = (parameters_as_in_0_2(kind, &text), masked(kind, &text));
            }
        }
    }
}
