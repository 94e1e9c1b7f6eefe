//! Implements `quorate token show` and `quorate token rotate`.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Subcommand;
use quorate_api::client::ControlError;
use quorate_api::endpoints;
use quorate_api::token::{NotifiedServer, RotateTokenRequest, RotateTokenResponse, TokenResponse};
use quorate_base::datadir::DataDir;
use quorate_base::error::{AppError, AppExitCode, diagnostic, with_given_flags};
use quorate_base::secret::Secret;
use quorate_base::text::escape_control;
use quorate_config::{RawOptions, TokenFileError};
use quorate_services::token_copy::CopiedTokens;

use crate::cli::command_config::{CommandAccess, load_config};
use crate::cli::output::OutputFormat;
use crate::cli::request::{block_on, call_server};
use crate::cli::{output, request};

#[derive(Debug, clap::Args)]
pub(super) struct TokenArgs {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    Show(ShowArgs),
    Rotate(RotateArgs),
}

pub(super) fn run(given: &RawOptions, args: &TokenArgs) -> Result<AppExitCode, AppError> {
    match &args.verb {
        Verb::Show(args) => show(given, args),
        Verb::Rotate(args) => rotate(given, args),
    }
}

const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

/// Print the token that other servers use to join
///
/// The token comes from the running server, or from the file server/token if the server is not running. Keep it secret,
/// because anyone who has it can join a server to the cluster and obtain the CA keys.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  quorate token show
  quorate token show -o json")]
struct ShowArgs {
    /// Output format
    #[arg(long, short, value_enum, default_value_t)]
    output: OutputFormat,
}

#[derive(Debug, thiserror::Error)]
#[error("cannot parse the server's response")]
struct UnreadableResponse(#[source] std::io::Error);

diagnostic!(UnreadableResponse => RequestRefused);

fn show(given: &RawOptions, args: &ShowArgs) -> Result<AppExitCode, AppError> {
    let config = load_config(given, CommandAccess::Read)?;
    let data = DataDir::new(&config.data_dir);
    let shown: TokenResponse = match block_on(request::local_target(&config).get(endpoints::TOKEN, REQUEST_TIMEOUT))? {
        Ok(shown) => shown,
        // Read the token file if no server is running, or if it is an older version without this route.
        Err(ControlError::NotRunning(_) | ControlError::Outdated) if data.token().exists() => {
            let password = quorate_pki::token::load(&data)?;
            let token = quorate_pki::token::with_hash(&data, &password)?.reveal().to_owned();
            // The token must be available even if the disk is full or read-only.
            let _ = CopiedTokens::load(&config, &data).record_blocking(&password);
            TokenResponse { token }
        }
        Err(ControlError::NoAnswer { source, .. })
            if source.get_ref().and_then(|why| why.downcast_ref::<serde_json::Error>()).is_some() =>
        {
            return Err(UnreadableResponse(source).into());
        }
        Err(error) => return Err(error.into()),
    };
    if !output::print_structured(&shown, args.output)? {
        output::print_stdout(&format!("{}\n", shown.token))?;
    }
    Ok(AppExitCode::Done)
}

/// Replace the token on this server and on all reachable servers
///
/// The new token is random, unless you pass --token-file. It takes effect immediately, without a restart, and the old
/// token is no longer accepted. Unreachable servers get the new token when they return.
///
/// Certificates and CAs do not change. The new token opens all encrypted backups, and the old token only
/// opens the earlier ones. In earlier snapshots that are not encrypted, the CAs still need the old token.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  quorate token rotate
  quorate token rotate --token-file /etc/quorate/new-token
  openssl rand -hex 16 | quorate token rotate --token-file -")]
struct RotateArgs {
    /// Read the new token from this file, or from standard input if it is `-` [default: a random token]
    #[arg(long, value_name = "PATH")]
    token_file: Option<PathBuf>,
    /// Output format
    #[arg(long, short, value_enum, default_value_t)]
    output: OutputFormat,
}

#[derive(Debug, thiserror::Error)]
#[error("cannot use the token in {from}")]
struct InvalidToken {
    from: String,
    source: TokenFileError,
}

diagnostic! { InvalidToken {
    Self { source: TokenFileError::Unreadable(_), .. } => ReadFailed("check the file's permissions, or omit --token-file to generate a random token"),
    Self { source: TokenFileError::Absent | TokenFileError::NotAFile, .. } => TokenFileMissing(
        "check the path, or omit --token-file to generate a random token"
    ),
    _ => TokenMalformed("supply a token without spaces, or omit --token-file to generate a random token"),
}}

fn rotate(given: &RawOptions, args: &RotateArgs) -> Result<AppExitCode, AppError> {
    let config = load_config(given, CommandAccess::Write)?;
    let token = args.token_file.as_deref().map(read_new_token).transpose()?;
    let body = RotateTokenRequest { token: token.map(|token| token.reveal().to_owned()) };
    let done: RotateTokenResponse = call_server(
        &request::local_target(&config),
        endpoints::ROTATE_TOKEN,
        &body,
        "quorate token show",
        |_, _, _| {},
    )?;
    if !output::print_structured(&done, args.output)? {
        output::print_stdout(&rotation_summary(&done))?;
    }
    Ok(AppExitCode::Done)
}

fn read_new_token(path: &Path) -> Result<Secret, InvalidToken> {
    if path == Path::new("-") {
        let read = quorate_config::read_token(io::stdin().lock());
        return read.map_err(|source| InvalidToken { from: "standard input".into(), source });
    }
    let from = escape_control(&path.display().to_string());
    quorate_config::read_token_file(path).map_err(|source| InvalidToken { from, source })
}

fn rotation_summary(done: &RotateTokenResponse) -> String {
    let mut paragraphs = vec![with_given_flags(
        "The token was rotated, and the old token is no longer accepted. To print the new token: quorate token show",
    )];

    let (reached, missed): (Vec<_>, Vec<_>) = done.servers.iter().partition(|server| server.failure.is_none());
    let names =
        |servers: &[&NotifiedServer]| servers.iter().map(|server| display_name(server)).collect::<Vec<_>>().join(", ");
    if !reached.is_empty() {
        paragraphs.push(format!("These servers also have the new token: {}.", names(&reached)));
    }
    if !missed.is_empty() {
        paragraphs.push(format!(
            "Not reached: {}. These servers will get the new token when they can reach another server.",
            names(&missed)
        ));
    }
    for server in missed {
        let why = server.failure.as_ref().map_or_default(|why| escape_control(&why.message));
        paragraphs.push(format!("  {}: {why}", display_name(server)));
    }

    if done.is_configured {
        paragraphs.push(
            "This server's configuration sets `token` or `token-file`, so update that setting on every server. \
             Servers can still start with the old token, but cannot rejoin with it if they lose their data."
                .into(),
        );
    }

    if let Some(failure) = &done.key_file_failure {
        let why = escape_control(&failure.because.join(": "));
        paragraphs.push(format!(
            "Keep the old token. The new token does not open earlier backups yet, because the key file could not be \
             stored ({why}). The server retries every minute, and its status reports the problem until then."
        ));
    } else if done.encrypts_backups {
        paragraphs.push(
            "The new token opens all encrypted backups, and new backups cannot be recovered without it. Store it \
             somewhere safe. The old token still opens the backups from before the rotation."
                .into(),
        );
    }

    paragraphs.push(
        "Restore with the new token from now on. Keep the old token too, in case only a snapshot from before the \
         rotation survives."
            .into(),
    );

    paragraphs.iter().map(|text| format!("{}\n", output::wrap_text(text, 0, output::DEFAULT_WIDTH))).collect()
}

fn display_name(server: &NotifiedServer) -> String {
    escape_control(if server.node.is_empty() { &server.name } else { &server.node })
}
