//! Warns if the configured token is outdated or wrong, because the server could not rejoin with it after losing its
//! data.

use quorate_base::datadir::DataDir;
use quorate_base::error::ErrorCode;
use quorate_config::{Config, TokenFileError};
use quorate_pki::PkiError;
use quorate_plan::etcd_advisories::SecurityWarning;

/// Returns the warning for a token file that a server with data ignores.
fn check_file(config: &Config, data: &DataDir) -> Option<SecurityWarning> {
    let path = config.token_file.as_deref()?;
    if !data.token().exists() {
        return None;
    }

    let is_wrong = match quorate_config::reread_token_file(path)? {
        Ok(token) => matches!(quorate_pki::token::check(data, &token), Err(PkiError::WrongToken(_))),
        Err(error) => !matches!(error, TokenFileError::Unreadable(_)),
    };
    is_wrong.then(|| SecurityWarning {
        code: ErrorCode::TokenFileMismatch,
        message: format!(
            "{} does not contain this cluster's token, so this server could not rejoin if it lost its data",
            path.display()
        ),
        next: format!(
            "replace its contents with the current token. To print it: {}",
            config.invocation.command("token show")
        ),
    })
}

/// Returns the warning, or `None` if the token is current, not configured or unreadable. This blocks.
#[must_use]
pub fn check(config: &Config, data: &DataDir) -> Option<SecurityWarning> {
    check_file(config, data).or_else(|| check_age(config, data))
}

fn check_age(config: &Config, data: &DataDir) -> Option<SecurityWarning> {
    let in_file = config.token_file.as_deref().and_then(|path| Some((quorate_config::reread_token_file(path)?, path)));
    let (token, place, restart) = match in_file {
        Some((read, path)) => (read.ok()?, format!("the token in {}", path.display()), ""),
        None => (config.token.clone()?, "the token that this server was started with".to_owned(), " and restart"),
    };
    quorate_pki::token::current_token_if_former(data, &token).ok()??;
    Some(SecurityWarning {
        code: ErrorCode::TokenSettingOutdated,
        message: format!(
            "{place} is from before a rotation of the token or the CAs, so this server could not rejoin if it lost its \
             data"
        ),
        next: format!(
            "update{restart} every server with the current token, and save a copy. To print it: {}",
            config.invocation.command("token show")
        ),
    })
}
