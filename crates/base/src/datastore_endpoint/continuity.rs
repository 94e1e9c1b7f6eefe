//! Prevents a server that already has data from switching to another database by accident.
//!
//! An unchanged endpoint can come to refer to another database. quorate 0.2.0 ignored `PGDATABASE` and converted some
//! endpoints to lower case, and a command that is run from a shell lacks the service's environment. For that reason, a
//! value only changes when the operator changes it in the endpoint.
//!
//! There is one exception. A value that already came from an environment variable or a service file follows changes to
//! that source, unless it is the database name.

use super::parameters::{ConnectionParameter, ConnectionParameters, SECRET_PARAMETERS};
use super::shared_config::SharedDatabaseConfig;
use super::syntax;
use crate::text::escape_control;

/// The parameters that determine which data is used. They include the user, because PostgreSQL's default schema is
/// named after the user.
const DATA_SELECTING_PARAMETERS: [&str; 7] = ["host", "hostaddr", "socket", "port", "dbname", "user", "options"];
/// Other parameters that quorate 0.2.0 may have read differently. Their previous values are only kept if the endpoint
/// itself sets them.
const CASE_SENSITIVE_PARAMETERS: [&str; 6] = ["password", "search_path", "role", "sslrootcert", "sslcert", "sslkey"];

/// Restores the values from the `previous` start in `effective`, for each parameter that is unchanged in the endpoint's
/// text (`written`). Returns a warning for each restored value.
pub(super) fn keep_previous(
    previous: &SharedDatabaseConfig,
    written: &ConnectionParameters,
    effective: &mut ConnectionParameters,
) -> Vec<String> {
    let address = previous.address.reveal();
    let Some(mut used) = previous.resolution.parameters.clone() else { return Vec::new() };
    let Ok(written_before) = syntax::parameters(previous.kind, address) else { return Vec::new() };
    used.make_paths_absolute();
    let may_be_lower_cased = previous.resolution.is_from_0_2 && address == address.to_lowercase();

    let mut warnings = Vec::new();
    for name in DATA_SELECTING_PARAMETERS.into_iter().chain(CASE_SENSITIVE_PARAMETERS) {
        let now = written.value(name);
        let before = written_before.value(name);
        let is_unchanged =
            now == before || (may_be_lower_cased && now.map(str::to_lowercase) == before.map(str::to_lowercase));
        let applies =
            if now.is_some() { used.value(name).is_some() } else { DATA_SELECTING_PARAMETERS.contains(&name) };

        let wanted = effective.find(name);
        let kept = used.find(name);
        if !is_unchanged || !applies || effective.value(name) == used.value(name) || may_change(name, wanted, kept) {
            continue;
        }

        warnings.push(kept_value_warning(name, wanted, kept));
        effective.remove(name);
        if let Some(kept) = kept {
            effective.insert(kept.clone());
        }
    }

    warnings
}

/// Checks whether a parameter may take its new value (`wanted`) instead of its previous value (`kept`), although the
/// endpoint is unchanged.
fn may_change(name: &str, wanted: Option<&ConnectionParameter>, kept: Option<&ConnectionParameter>) -> bool {
    let is_inherited =
        |parameter: Option<&ConnectionParameter>| parameter.is_some_and(|parameter| parameter.source.is_some());
    let selects_schema = |parameter: Option<&ConnectionParameter>| {
        parameter.is_some_and(|options| {
            ["search_path", "search-path", "role="].iter().any(|word| options.keyword().contains(word))
        })
    };
    let plain =
        |parameter: Option<&ConnectionParameter>| parameter.map(|parameter| parameter.keyword().replace('+', " "));
    match name {
        "dbname" => false,
        // `etcd-user` can write to `datastore.json`, so that file must not be able to choose which files the launcher
        // reads.
        _ if CASE_SENSITIVE_PARAMETERS.contains(&name) => plain(wanted) != plain(kept),
        "options" if !selects_schema(wanted) && !selects_schema(kept) => true,
        _ => is_inherited(wanted) && is_inherited(kept),
    }
}

fn kept_value_warning(name: &str, wanted: Option<&ConnectionParameter>, kept: Option<&ConnectionParameter>) -> String {
    if SECRET_PARAMETERS.contains(&name) {
        return "this server keeps logging in with the password as quorate 0.2.0 read it, which is in lower case or \
             has a space for each +; update the endpoint to use that password"
            .to_owned();
    }
    let shown = |parameter: &ConnectionParameter| format!("{name}={}", escape_control(&parameter.value));
    let with_source = |parameter: &ConnectionParameter| match &parameter.source {
        Some(source) => format!("{} from {source}", shown(parameter)),
        None => shown(parameter),
    };
    let decision = match (kept.map(shown), wanted.map(with_source)) {
        (Some(kept), Some(wanted)) => format!("keeps using {kept} instead of {wanted}"),
        (Some(kept), None) => format!("keeps using {kept}"),
        (None, wanted) => format!("ignores {}", wanted.unwrap_or_default()),
    };
    format!(
        "this server already has data, so it {decision}. To switch databases, change the endpoint itself. Before you \
         add a server, make sure that the endpoint names the database in use"
    )
}
