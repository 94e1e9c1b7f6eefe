//! Formats the tables of `quorate etcd-snapshot ls`. Copies of one snapshot in several stores are grouped together.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::time::{Duration, UNIX_EPOCH};

use clap::ValueEnum;
use quorate_api::inventory::{SnapshotCopy, group};
use quorate_base::text::{escape_control, format_ago, format_bytes, short_age};
use quorate_plan::authenticity::SignatureState;
use quorate_snapshot::external::NO_QUORUM_LABEL;
use quorate_snapshot::manifest::{DOUBTFUL_STATUS, Manifest};
use quorate_snapshot::status::SnapshotStatus;

use crate::cli::output;
use crate::cli::output::{TableColumn, table};

/// The values of `--sort-by`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum SortBy {
    /// Newest first
    Age,
    /// Alphabetical
    Name,
    /// Largest first
    Size,
}

/// Sorts the items in the order that `--sort-by` selects.
pub(super) fn sort(items: &mut [SnapshotCopy], by: SortBy) {
    match by {
        SortBy::Age => items.sort_by_key(|item| std::cmp::Reverse(item.taken_at)),
        SortBy::Name => items.sort_by(|left, right| left.name.cmp(&right.name)),
        SortBy::Size => items.sort_by_key(|item| std::cmp::Reverse(item.size)),
    }
}

/// Returns the label of the item's store: `s3`, `local` for this server, or the name of a server.
fn store_label(item: &SnapshotCopy) -> String {
    if item.is_in_s3() { "s3".into() } else { escape_control(item.place()) }
}

/// Returns the entry for one copy in the WHERE column. Without a terminal, that is the folder's URL for a copy in S3,
/// because scripts for RKE2 look for `s3://`.
fn place_cell(item: &SnapshotCopy, columns: Option<usize>) -> String {
    if item.is_in_s3() && columns.is_none() {
        escape_control(item.location.strip_suffix(item.name.as_str()).unwrap_or(&item.location))
    } else {
        store_label(item)
    }
}

/// Checks whether the snapshots were taken by more than one node.
fn has_several_nodes(items: &[SnapshotCopy]) -> bool {
    let mut nodes = items.iter().filter_map(|item| item.node.as_deref());
    let first = nodes.next();
    nodes.any(|node| Some(node) != first)
}

/// Inserts the `node` cell, if there is one, before the last cell.
fn with_node_cell<T>(mut cells: Vec<T>, node: Option<T>) -> Vec<T> {
    if let Some(node) = node {
        cells.insert(cells.len().saturating_sub(1), node);
    }
    cells
}

fn node_cell(item: &SnapshotCopy) -> String {
    item.node.as_deref().map_or_else(|| "-".to_owned(), escape_control)
}

/// Returns a single status if all copies of a snapshot agree, and otherwise the status of each copy.
fn status_cell(copies: &[SnapshotCopy]) -> String {
    let mut words = words_for_copies(copies, status_word);
    if copies.iter().any(|item| item.encrypted) {
        words.push("encrypted".into());
    }
    words.extend(words_for_copies(copies, |item| Some(item.protection.as_ref()?.warning_label()?.to_owned())));
    if copies.iter().any(|item| item.held) {
        words.push("held".into());
    }
    if copies.iter().any(|item| item.labels.contains_key(NO_QUORUM_LABEL)) {
        words.push(NO_QUORUM_LABEL.into());
    }
    words.join(", ")
}

/// Returns the word that all copies share, or else the word of each copy after the label of its store.
fn words_for_copies(copies: &[SnapshotCopy], word: fn(&SnapshotCopy) -> Option<String>) -> Vec<String> {
    let first = copies.first().and_then(word);
    if copies.iter().all(|item| word(item) == first) {
        return first.into_iter().collect();
    }
    copies.iter().filter_map(|item| Some(format!("{} {}", store_label(item), word(item)?))).collect()
}

/// Returns the status to show for one copy. A copy with an invalid signature is never called good, because that status
/// comes from the manifest that failed the check.
fn status_word(item: &SnapshotCopy) -> Option<String> {
    if item.manifest.as_ref().is_some_and(Manifest::is_doubtful) {
        return Some(DOUBTFUL_STATUS.to_owned());
    }

    let is_forged = item.signature == Some(SignatureState::Invalid.word());
    (!is_forged || item.status.known() != Some(SnapshotStatus::Good)).then(|| item.status.to_string())
}

/// Formats the list with one name per line.
pub(super) fn render_names(items: &[SnapshotCopy]) -> String {
    group(items.to_vec()).iter().map(|row| format!("{}\n", escape_control(&row.name))).collect()
}

fn age_cell(item: &SnapshotCopy, now: u64) -> String {
    now.checked_sub(item.taken_at).map_or_else(|| "future".into(), short_age)
}

/// Formats the default table, with one row per snapshot. The NODE column appears only if there are several nodes. Names
/// are never truncated, because users copy them into other commands. As in `df`, a name that does not fit gets its own
/// line above its row.
pub(super) fn render_short(items: &[SnapshotCopy], with_head: bool, columns: Option<usize>, now: u64) -> String {
    let head =
        [TableColumn::left("NAME"), TableColumn::right("SIZE"), TableColumn::left("AGE"), TableColumn::left("STATUS")];
    let has_nodes = has_several_nodes(items);
    let mut head = with_node_cell(head.to_vec(), has_nodes.then_some(TableColumn::left("NODE")));
    head.push(TableColumn::left("WHERE"));

    let rows: Vec<Vec<String>> = group(items.to_vec())
        .iter()
        .map(|row| {
            let item = &row.copies[0];
            let cells = vec![
                escape_control(&item.name),
                format_bytes(item.size),
                age_cell(item, now),
                status_cell(&row.copies),
            ];
            let mut cells = with_node_cell(cells, has_nodes.then(|| node_cell(item)));
            cells.push(row.copies.iter().map(|copy| place_cell(copy, columns)).collect::<Vec<_>>().join(", "));
            cells
        })
        .collect();

    let lengths = rows.iter().map(|row| output::width(&row[0]));
    let mut lengths: BTreeSet<usize> = lengths.chain([0]).collect();
    while let Some(longest) = lengths.pop_last() {
        let is_alone = |row: &Vec<String>| output::width(&row[0]) > longest;
        let without = |row: &Vec<String>| {
            let name = if is_alone(row) { String::new() } else { row[0].clone() };
            std::iter::once(name).chain(row[1..].iter().cloned()).collect()
        };
        let cells: Vec<Vec<String>> = rows.iter().map(without).collect();

        if let Some(text) = table(&head, &cells, with_head, columns) {
            let (head, lines) = text.split_at(if with_head { text.find('\n').map_or(0, |end| end + 1) } else { 0 });
            let named = rows
                .iter()
                .zip(lines.lines())
                .map(|(row, line)| if is_alone(row) { format!("{}\n{line}\n", row[0]) } else { format!("{line}\n") });
            return head.to_owned() + &named.collect::<String>();
        }
    }

    // The terminal is too narrow for any layout, so let the lines wrap.
    table(&head, &rows, with_head, None).unwrap_or_default()
}

/// Formats the wide table, with all details and one row per copy. If the terminal is too narrow, each snapshot is shown
/// as a block of lines instead.
///
/// Unlike other tables, this table has mixed-case headings. It starts with `Name Location Size Created`, like the
/// output of `rke2 etcd-snapshot ls`, so that scripts written for RKE2 can find those columns.
pub(super) fn render_wide(items: &[SnapshotCopy], with_head: bool, columns: Option<usize>, now: u64) -> String {
    let head = [
        TableColumn::left("Name"),
        TableColumn::left("Location"),
        TableColumn::right("Size"),
        TableColumn::left("Created"),
        TableColumn::left("Age"),
        TableColumn::right("Revision"),
        TableColumn::right("Keys"),
        TableColumn::left("Etcd"),
        TableColumn::left("Status"),
    ];
    let has_nodes = has_several_nodes(items);
    let head = with_node_cell(head.to_vec(), has_nodes.then_some(TableColumn::left("Node")));

    let unknown = || "-".to_owned();
    let rows: Vec<Vec<String>> = items
        .iter()
        .map(|item| {
            let cells = vec![
                escape_control(&item.name),
                escape_control(&item.location),
                format_bytes(item.size),
                created_cell(item, columns.is_some()),
                age_cell(item, now),
                item.revision.map_or_else(unknown, |revision| revision.to_string()),
                item.keys.map_or_else(unknown, |keys| keys.to_string()),
                item.etcd_version.as_deref().map_or_else(unknown, escape_control),
                status_cell(std::slice::from_ref(item)),
            ];
            with_node_cell(cells, has_nodes.then(|| node_cell(item)))
        })
        .collect();

    table(&head, &rows, with_head, columns)
        .unwrap_or_else(|| render_blocks(items, columns.unwrap_or(output::DEFAULT_WIDTH), now))
}

/// Returns the creation time as local time, or in UTC if `is_local` is false.
fn created_cell(item: &SnapshotCopy, is_local: bool) -> String {
    if is_local { output::local_time(UNIX_EPOCH + Duration::from_secs(item.taken_at)) } else { item.created.clone() }
}

/// Formats each snapshot as a block of lines.
fn render_blocks(items: &[SnapshotCopy], columns: usize, now: u64) -> String {
    const INDENT: usize = 12;

    let has_nodes = has_several_nodes(items);
    let mut text = String::new();
    for row in group(items.to_vec()) {
        let item = &row.copies[0];
        let _ = writeln!(text, "{}", escape_control(&item.name));

        let mut line = |name: &str, value: &str| {
            let _ = writeln!(text, "  {name:<10}{}", output::wrap_text(value, INDENT, columns));
        };

        for (index, item) in row.copies.iter().enumerate() {
            // Omit the name, which is printed above.
            let place = item.location.strip_suffix(item.name.as_str()).unwrap_or(&item.location);
            let location = output::truncate_middle(&escape_control(place), columns.saturating_sub(INDENT));
            line(if index == 0 { "location" } else { "" }, &location);
        }

        if has_nodes {
            line("node", &node_cell(item));
        }
        line("size", &format_bytes(item.size));
        line("created", &format!("{} ({})", created_cell(item, true), format_ago(item.taken_at, now)));

        let mut facts = Vec::new();
        facts.extend(item.revision.map(|revision| format!("revision {revision}")));
        facts.extend(item.keys.map(|keys| format!("{keys} keys")));
        facts.extend(item.etcd_version.as_deref().map(|version| format!("etcd {}", escape_control(version))));
        if !facts.is_empty() {
            line("contents", &facts.join(", "));
        }

        line("status", &status_cell(&row.copies));
    }

    text
}

#[cfg(test)]
mod tests {
    use quorate_snapshot::list::ListedSnapshot;
    use quorate_snapshot::list_protection::ListedProtection;
    use quorate_snapshot::manage::stores::FoundSnapshot;
    use quorate_snapshot::manifest::Manifest;

    use super::*;

    const NOW: u64 = 1_795_296_318;

    fn item(name: &str, location: &str, status: SnapshotStatus, sha256: &str) -> SnapshotCopy {
        let manifest = Manifest {
            name: name.into(),
            sha256: sha256.into(),
            revision: 426,
            keys: 423,
            etcd_version: "3.5.30".into(),
            created: "2026-11-21T21:21:58Z".into(),
            ..Manifest::default()
        };
        let listed = ListedSnapshot {
            name: name.into(),
            size: 20_480,
            created: 1_795_296_118,
            status,
            manifest: Some(manifest),
        };
        SnapshotCopy::new(FoundSnapshot { listed, location: format!("{location}/{name}") }.into(), None)
    }

    const DIR: &str = "file:///var/lib/quorate/server/db/snapshots";
    const BUCKET: &str = "s3://backups/a/folder/that/is/quite/deep/in/the/bucket";

    #[test]
    fn a_copy_with_an_invalid_signature_is_not_called_good() {
        let protection = ListedProtection { signature: SignatureState::Invalid, ignored: None, has_key: true };
        let forged = || SnapshotCopy {
            signature: Some(protection.signature.word()),
            protection: Some(protection.clone()),
            ..item("a", BUCKET, SnapshotStatus::Good, "aa")
        };
        assert_eq!(status_cell(&[forged()]), "invalid signature");
        let both = [item("a", DIR, SnapshotStatus::Good, "aa"), forged()];
        assert_eq!(status_cell(&both), "local good, s3 invalid signature");
    }

    #[test]
    fn a_snapshot_is_a_row_with_its_places_and_what_is_wrong_with_it() {
        let name = "etcd-snapshot-node-1-1795296118";
        let mut held = item("held-node-1-1795296118", DIR, SnapshotStatus::Good, "aa");
        held.held = true;
        let items = [
            item(name, DIR, SnapshotStatus::Good, "aa"),
            item(name, BUCKET, SnapshotStatus::Good, "aa"),
            item("damaged", DIR, SnapshotStatus::Corrupt, "bb"),
            item("damaged", BUCKET, SnapshotStatus::Good, "bb"),
            item("two", DIR, SnapshotStatus::Good, "cc"),
            item("two", BUCKET, SnapshotStatus::Good, "dd"),
            held,
            item("copied-in", DIR, SnapshotStatus::Partial, ""),
        ];
        let piped = render_short(&items, true, None, NOW);
        assert_eq!(piped.lines().filter(|line| line.ends_with(&format!("{BUCKET}/"))).count(), 3, "{piped}");
        let text = render_short(&items, true, Some(120), NOW);
        let expected = [
            "NAME                               SIZE  AGE    STATUS                 WHERE",
            "etcd-snapshot-node-1-1795296118  20 KiB  3m20s  good                   local, s3",
            "damaged                          20 KiB  3m20s  local corrupt, s3 good local, s3",
            "two                              20 KiB  3m20s  good                   local",
            "two                              20 KiB  3m20s  good                   s3",
            "held-node-1-1795296118           20 KiB  3m20s  good, held             local",
            "copied-in                        20 KiB  3m20s  partial                local",
        ];
        let shown: Vec<String> = text.lines().map(|line| line.replace("20.0 KiB", "20 KiB")).collect();
        for (line, expected) in shown.iter().zip(expected) {
            let words = |text: &str| text.split_whitespace().map(str::to_owned).collect::<Vec<_>>();
            assert_eq!(words(line), words(expected));
        }
        assert_eq!(shown.len(), expected.len());
        assert_eq!(render_names(&items).lines().count(), 6);
    }

    #[test]
    fn the_node_is_a_column_if_there_are_several() {
        let of = |node: &str, location: &str, server: Option<&str>| SnapshotCopy {
            node: Some(node.into()),
            server: server.map(str::to_owned),
            ..item(&format!("s-{node}-1795296118"), location, SnapshotStatus::Good, "aa")
        };
        let items = [
            of("n1", DIR, Some("n1")),
            of("n1", BUCKET, None),
            of("n2", DIR, Some("n2")),
            of("n3", BUCKET, None),
            // This snapshot is in a directory that two servers share.
            of("n4", DIR, Some("n1")),
            of("n4", DIR, Some("n2")),
        ];
        let text = render_short(&items, true, Some(120), NOW);
        let last: Vec<Vec<&str>> = text
            .lines()
            .map(|line| line.split("  ").map(str::trim).filter(|cell| !cell.is_empty()).collect())
            .collect();
        let last: Vec<[&str; 2]> = last.iter().map(|cells| [cells[3], cells[5]]).collect();
        assert_eq!(last, [["NODE", "WHERE"], ["n1", "n1, s3"], ["n2", "n2"], ["n3", "s3"], ["n4", "n1, n2"]]);
        assert!(render_wide(&items, true, None, NOW).lines().next().unwrap().contains("Node"));
        assert!(render_wide(&items, true, Some(80), NOW).contains("node      n3"));
        for text in [render_short(&items[..2], true, None, NOW), render_wide(&items[..2], true, None, NOW)] {
            assert!(!text.lines().next().unwrap().to_uppercase().contains("NODE"), "{text}");
        }
    }

    #[test]
    fn everything_fits_a_terminal_of_80_columns() {
        let long =
            format!("{}-a-node-with-a-rather-long-name-1795296118.zip", "before-the-upgrade-of-everything".repeat(3));
        let items = [
            item(&long, DIR, SnapshotStatus::Good, "aa"),
            item(&long, BUCKET, SnapshotStatus::Good, "aa"),
            item("数据库快照数据库快照数据库快照数据库快照数据库快照-1795296118", DIR, SnapshotStatus::Unreadable, ""),
        ];
        for text in [render_short(&items, true, Some(80), NOW), render_wide(&items, true, Some(80), NOW)] {
            let names: Vec<&str> = text.lines().filter(|line| items.iter().any(|item| item.name == *line)).collect();
            assert_eq!(names, [&items[0].name, &items[2].name], "whole, so that they can be typed back");
            assert!(text.lines().filter(|line| !names.contains(line)).all(|line| output::width(line) <= 80), "{text}");
        }
        let usual = [item("short-1", DIR, SnapshotStatus::Good, "aa"), items[0].clone()];
        let text = render_short(&usual, true, Some(80), NOW);
        assert!(text.lines().nth(1).unwrap().starts_with("short-1  20"), "{text}");
        let text = render_wide(&items, true, Some(80), NOW);
        assert!(text.contains("file:///") && text.contains("s3://"), "{text}");
        // Without a terminal, nothing is truncated, times are in UTC, and RKE2's columns are present.
        let text = render_wide(&items, true, None, NOW);
        assert!(text.starts_with("Name ") && text.contains(&format!("{BUCKET}/{long}")), "{text}");
        assert!(["Location", "Size", "Created"].iter().all(|name| text.lines().next().unwrap().contains(name)));
        assert!(text.contains("2026-11-21T21:21:58Z"), "{text}");
        assert!(!render_short(&items, false, None, NOW).contains("NAME"));
    }

    #[test]
    fn the_order_can_be_chosen() {
        let with =
            |name: &str, taken_at, size| SnapshotCopy { size, taken_at, ..item(name, DIR, SnapshotStatus::Good, "") };
        let mut items = [with("b", 1, 10), with("a", 3, 5), with("c", 2, 20)];
        for (by, expected) in [(SortBy::Age, "acb"), (SortBy::Name, "abc"), (SortBy::Size, "cba")] {
            sort(&mut items, by);
            assert_eq!(items.iter().map(|item| item.name.as_str()).collect::<String>(), expected);
        }
    }
}
