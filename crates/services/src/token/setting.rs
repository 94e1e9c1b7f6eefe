//! Warns if the configured token is outdated, because the server could not rejoin with it after losing its data.

use quorate_base::datadir::DataDir;
use quorate_base::error::ErrorCode;
use quorate_config::Config;
use quorate_plan::etcd_advisories::SecurityWarning;

/// Returns the warning, or `None` if the token is current, not configured or unreadable. This blocks.
pub(crate) fn check(config: &Config, data: &DataDir) -> Option<SecurityWarning> {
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
