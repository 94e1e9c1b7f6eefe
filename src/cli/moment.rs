//! The flags `--to-time` and `--to-revision`, which select a moment for the restore commands.

use quorate_base::error::AppError;
use quorate_plan::archive::moment::{ArchivePosition, Moment, is_moment};
use quorate_snapshot::archive::local_moment;
use quorate_snapshot::store::folder::FolderName;

/// Selects a moment in the archive instead of a snapshot.
#[derive(Debug, Default, clap::Args)]
#[group(id = "moment", multiple = false)]
pub(super) struct MomentFlags {
    /// Restore the data as it was at this time, such as '2026-03-02 14:03:00' or -15m
    #[arg(long, value_name = "TIME", allow_hyphen_values = true)]
    to_time: Option<String>,
    /// Restore the data as it was at this revision
    #[arg(long, value_name = "REVISION", value_parser = clap::value_parser!(i64).range(1..=i64::MAX / 2))]
    to_revision: Option<i64>,
}

impl MomentFlags {
    /// Returns the flag that was given, if any.
    pub(super) fn flag(&self) -> Option<&'static str> {
        self.to_time.as_ref().map(|_| "--to-time").or(self.to_revision.map(|_| "--to-revision"))
    }

    /// Returns the name of the selected moment or, if neither flag was given, `named`. A moment is spelled out, so that
    /// it means the same after a confirmation prompt and on a server in another time zone.
    pub(super) fn name_or(&self, named: Option<&str>) -> Result<Option<String>, AppError> {
        let time = self.to_time.as_deref().map(|text| local_moment::parse_time(text.trim().trim_start_matches('@')));
        let position = time.transpose()?.map(ArchivePosition::Time).or(self.to_revision.map(ArchivePosition::Revision));
        Ok(match (position, named) {
            (Some(position), _) => Some(Moment { position, timeline: None }.to_string()),
            (None, named) => named.map(spelled_out).transpose()?,
        })
    }
}

/// Returns `named`, with any moment in it as an absolute time or a revision.
pub(super) fn spelled_out(named: &str) -> Result<String, AppError> {
    Ok(match FolderName::parse(named) {
        Some(FolderName { folder, moment: Some(moment) }) => format!("{folder}{}", local_moment::parse(&moment)?),
        _ if is_moment(named) => local_moment::parse(named)?.to_string(),
        _ => named.to_owned(),
    })
}
