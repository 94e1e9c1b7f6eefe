//! Interprets SOURCE, `--to` and `--undo`.

use quorate_base::error::{AppError, diagnostic};
use quorate_base::shell::quote;
use quorate_base::text::escape_control;
use quorate_plan::archive::moment::{ArchivePosition, Moment, is_moment};
use quorate_recovery::offline::decision::RequestedData;
use quorate_snapshot::archive::local_moment;
use quorate_snapshot::store::folder::FolderName;

use super::args::RestoreArgs;
use crate::cli::etcd::restore_driver::absolute_if_path;
use crate::cli::moment::spelled_out;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct BucketFolder {
    pub bucket: String,
    /// The folder without leading or trailing slashes. It is empty for the root of the bucket.
    pub folder: String,
}

impl BucketFolder {
    /// Parses the part of a URL after `s3://`.
    pub(super) fn of(path: &str) -> Self {
        let (bucket, folder) = path.split_once('/').unwrap_or((path, ""));
        Self { bucket: bucket.to_owned(), folder: folder.trim_matches('/').to_owned() }
    }
}

/// One way to read the arguments.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SourceReading {
    /// The folder that a URL names. Only the backups there count.
    pub folder: Option<BucketFolder>,
    pub data: RequestedData,
}

#[derive(Debug, thiserror::Error)]
#[error("--to selects a moment, so SOURCE can only be a folder such as s3://BUCKET/FOLDER/")]
struct TwoSelections;

diagnostic!(TwoSelections => Usage("omit either SOURCE or --to"));

#[derive(Debug, thiserror::Error)]
#[error("a bucket must be named with an s3:// URL")]
struct OtherScheme(String);

diagnostic! { OtherScheme {
    Self(instead) => Usage("use this instead: {instead}"),
}}

/// Fails if `source` is a bucket's URL in the form that a browser or Hadoop uses.
pub(in crate::cli) fn check_scheme(source: &str) -> Result<(), AppError> {
    let Some((scheme, rest)) = source.trim().split_once("://") else { return Ok(()) };
    // A presigned URL has credentials in its query.
    let scheme = scheme.to_ascii_lowercase();
    let rest = escape_control(rest.split('?').next().unwrap_or_default());
    let instead = match (scheme.as_str(), rest.split_once('/')) {
        ("s3a" | "s3n", _) => quote(&format!("s3://{rest}")),
        ("http" | "https", parts) => {
            let (host, path) = parts.unwrap_or((&rest, ""));
            let host = host.rsplit('@').next().unwrap_or(host);
            let path = if path.is_empty() { "BUCKET/FOLDER/" } else { path };
            format!("{} {}", quote(&format!("s3://{path}")), quote(&format!("--etcd-s3-endpoint={scheme}://{host}")))
        }
        _ => return Ok(()),
    };
    Err(OtherScheme(instead).into())
}

/// Returns the part of a URL after `s3://`.
pub(super) fn s3_path(url: &str) -> Option<&str> {
    let (scheme, path) = url.trim().split_once("://")?;
    scheme.eq_ignore_ascii_case("s3").then_some(path)
}

/// Spells a moment out, so that it means the same after the prompt and on a server in another time zone.
fn moment(text: &str) -> Result<RequestedData, AppError> {
    Ok(match local_moment::parse(text)? {
        Moment { position: ArchivePosition::Latest, timeline: None } => RequestedData::NewestBackup,
        moment => RequestedData::Named(moment.to_string()),
    })
}

/// Returns the reading to try first, and the reading that applies if the first finds no backups. Only the bucket can
/// show whether a URL without a trailing slash is a folder or a snapshot.
pub(super) fn readings(args: &RestoreArgs) -> Result<(SourceReading, Option<SourceReading>), AppError> {
    let source = args.source.as_deref().map(str::trim);
    let to = args.to.as_deref().map(moment).transpose()?;
    source.map(check_scheme).transpose()?;
    let Some(path) = source.and_then(s3_path) else {
        let data = match (source, to) {
            (Some(name), Some(to)) => {
                let whole = FolderName::parse(name).filter(|name| name.moment.is_none()).ok_or(TwoSelections)?;
                let moment = if let RequestedData::Named(moment) = to { moment } else { String::new() };
                RequestedData::Named(absolute_if_path(&format!("{}{moment}", whole.folder))?)
            }
            (Some(name), None) if is_moment(name) => moment(name)?,
            (Some(name), None) => RequestedData::Named(absolute_if_path(&spelled_out(name)?)?),
            (None, Some(moment)) => moment,
            (None, None) if args.undo => RequestedData::Previous,
            (None, None) => RequestedData::Newest,
        };
        return Ok((SourceReading { folder: None, data }, None));
    };
    let object = path.rsplit_once('/').filter(|(_, name)| !name.is_empty() && to.is_none());
    let as_object = object.map(|(parent, name)| {
        let data = if is_moment(name) { moment(name)? } else { RequestedData::Named(format!("s3://{path}")) };
        Ok::<_, AppError>(SourceReading { folder: Some(BucketFolder::of(parent)), data })
    });
    let as_folder =
        SourceReading { folder: Some(BucketFolder::of(path)), data: to.unwrap_or(RequestedData::NewestBackup) };
    Ok((as_folder, as_object.transpose()?))
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        args: RestoreArgs,
    }

    #[test]
    fn other_urls_are_answered_with_the_s3_form() {
        for (url, instead) in [
            ("s3a://backups/prod/", "s3://backups/prod/"),
            (
                "HTTP://key:secret@host:9000/backups/prod/?signature=x",
                "s3://backups/prod/ --etcd-s3-endpoint=http://host:9000",
            ),
        ] {
            assert!(check_scheme(url).unwrap_err().to_report().next.unwrap().ends_with(instead), "{url}");
        }
    }

    #[test]
    fn arguments_select_the_data_and_the_folder() {
        use RequestedData::{Named, Newest, NewestBackup, Previous};
        let local = |data| SourceReading { folder: None, data };
        let within = |path, data| SourceReading { folder: Some(BucketFolder::of(path)), data };
        for (line, first, second) in [
            ("", local(Newest), None),
            ("--undo", local(Previous), None),
            ("--to latest", local(NewestBackup), None),
            ("@LATEST", local(NewestBackup), None),
            ("--to 17", local(Named("@17".into())), None),
            ("latest", local(Named("latest".into())), None),
            ("s3://bucket", within("bucket", NewestBackup), None),
            ("S3://bucket/a/b/", within("bucket/a/b", NewestBackup), None),
            ("s3://bucket/a --to 17", within("bucket/a", Named("@17".into())), None),
            ("s3://bucket/a", within("bucket/a", NewestBackup), Some(within("bucket", Named("s3://bucket/a".into())))),
        ] {
            let args = Line::parse_from(std::iter::once("restore").chain(line.split_whitespace())).args;
            assert_eq!(readings(&args).unwrap(), (first, second), "{line}");
        }
        readings(&Line::parse_from(["restore", "monday", "--to", "-5m"]).args).unwrap_err();
    }
}
