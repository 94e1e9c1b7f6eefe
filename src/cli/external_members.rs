//! Formats the members of an external etcd for `quorate status`.

use quorate_api::members::MemberRole;
use quorate_api::status::ServerView;
use quorate_base::text::{escape_control, format_bytes};

use crate::cli::output::{TableColumn, table};

const COLUMNS: [TableColumn; 7] = [
    TableColumn::truncatable("MEMBER"),
    TableColumn::truncatable("ID"),
    TableColumn::left("ROLE"),
    TableColumn::left("ETCD"),
    TableColumn::right("REVISION"),
    TableColumn::right("DB SIZE"),
    TableColumn::right("IN USE"),
];

/// Formats a table of the members that fits `columns`, followed by the reason why each member is not serving.
pub(super) fn render(members: &[ServerView], columns: usize) -> String {
    let name = |member: &ServerView| escape_control(if member.name.is_empty() { &member.id } else { &member.name });

    let row = |member: &ServerView| {
        let size = |bytes: Option<i64>| bytes.map(|bytes| format_bytes(bytes.unsigned_abs()));
        let role = match member.role {
            MemberRole::Unreachable if member.revision.is_some() => Some("not serving"),
            MemberRole::Unreachable => None,
            role => Some(role.word()),
        };
        let cells = [
            Some(name(member)),
            Some(escape_control(&member.id)),
            role.map(str::to_owned),
            member.etcd_version.as_deref().map(escape_control),
            member.revision.map(|revision| revision.to_string()),
            size(member.db_size),
            size(member.db_in_use),
        ];
        cells.map(|cell| cell.unwrap_or_else(|| "-".to_owned())).to_vec()
    };

    let rows: Vec<_> = members.iter().map(row).collect();
    let fitted = table(&COLUMNS, &rows, true, Some(columns)).or_else(|| table(&COLUMNS, &rows, true, None));
    let notes = members.iter().filter_map(|member| Some(format!("{}: {}\n", name(member), member.reason.as_ref()?)));
    format!("\n{}{}\n", fitted.unwrap_or_default(), notes.collect::<String>())
}
