//! Implements the operations of `tables` in SQL for PostgreSQL and MySQL.
//!
//! `quorate_journal` has one row for each entry. A large entry is split into parts, of which the last has the number 0
//! and the earlier parts are negative. `quorate_image` holds the parts of images, and `quorate_server` holds the
//! heartbeats.

use std::sync::Arc;
use std::time::Duration;

use quorate_base::datadir::Datastore;
use quorate_base::datastore_endpoint::DatabaseKind;
use tonic::async_trait;

use super::client::SqlValue::{Bytes, Number};
use super::client::{JournalClient, ResultRow, SqlStatement, TransactionEnd};
use super::entry::MalformedEntry;
use super::error::DatabaseError;
use super::pool::ConnectionPool;
use super::tables::{
    DatabaseResult, DatabaseTables, ImageExtent, JournalEntry, JournalLock, JournalPage, JournalPosition, JournalSpan,
    ServerRow, SharedDatabase, StoredImage, part,
};

/// How long to wait for another server to finish creating the tables.
const CREATE_RETRY_INTERVAL: Duration = Duration::from_millis(300);
/// A server can lose the race to create each of the three tables.
const MAX_CREATE_ATTEMPTS: u32 = 4;
const MIN_PAGE_ROWS: usize = 8;
const MAX_PAGE_ROWS: usize = 256;
const MAX_PAGE_BYTES: i64 = 16 << 20;
/// The largest row whose data is returned with a page. Larger rows are fetched one by one, so that no statement returns
/// more than 16 MiB.
const MAX_INLINE_BYTES: i64 = 64 << 10;
/// An append that is larger than this gets a longer timeout.
const BULK_BYTES: usize = 1 << 20;

/// The key of the PostgreSQL advisory lock on the journal. Ordinary appends share the lock, and a server that locks the
/// journal takes it exclusively. Unlike a table lock, it does not compete with autovacuum.
const JOURNAL_LOCK_KEY: &str = "1903521650, 'quorate_journal'::regclass::oid::int";
const INSERT_ENTRY: &str = "INSERT INTO quorate_journal (seq, part, mark, data)";
const INSERT_PART: &str = "INSERT INTO quorate_image (seq, part, data)";
/// The condition that an image is complete. MySQL needs the derived table if the statement deletes from
/// `quorate_image`.
const IMAGE_IS_COMPLETE: &str =
    "EXISTS (SELECT 1 FROM (SELECT seq FROM quorate_image WHERE seq = ? AND part = -1 LIMIT 1) AS kept)";

impl JournalClient {
    fn ignore_duplicates_clause(&self) -> &'static str {
        match self.kind() {
            DatabaseKind::Postgres => " ON CONFLICT DO NOTHING",
            DatabaseKind::Mysql => "",
        }
    }

    fn integer_type(&self) -> &'static str {
        match self.kind() {
            DatabaseKind::Postgres => "bigint",
            DatabaseKind::Mysql => "SIGNED",
        }
    }

    pub(super) async fn first_row(&mut self, statement: SqlStatement<'_>) -> DatabaseResult<Option<ResultRow>> {
        Ok(self.run(statement).await?.rows.into_iter().next())
    }

    /// Runs a query that returns a single number. Returns 0 if there is no row.
    async fn count(&mut self, text: &str) -> DatabaseResult<i64> {
        Ok(self.first_row(SqlStatement::read(text, &[])).await?.map_or(0, |row| row.number(0)))
    }

    /// Runs a write, and returns whether it matched any row.
    async fn run_write(&mut self, statement: SqlStatement<'_>) -> DatabaseResult<bool> {
        Ok(self.run(statement).await?.has_matched)
    }

    async fn create_tables(&mut self) -> DatabaseResult<()> {
        let (blob, engine) = match self.kind() {
            DatabaseKind::Postgres => ("bytea", ""),
            DatabaseKind::Mysql => ("longblob", " ENGINE=InnoDB"),
        };
        let create = |table: &str, columns: &str| format!("CREATE TABLE IF NOT EXISTS {table} ({columns}){engine}");
        let parts = format!("data {blob} NOT NULL, PRIMARY KEY (seq, part)");

        let mut statements = vec![
            create(
                "quorate_journal",
                &format!("seq bigint NOT NULL, part bigint NOT NULL, mark bigint NOT NULL, {parts}"),
            ),
            create("quorate_image", &format!("seq bigint NOT NULL, part bigint NOT NULL, {parts}")),
        ];

        if self.kind() == DatabaseKind::Postgres {
            // Turn off compression, because most values are small, and large values are usually compressed already.
            let uncompressed = |table| format!("ALTER TABLE {table} ALTER COLUMN data SET STORAGE EXTERNAL");
            statements.extend([uncompressed("quorate_journal"), uncompressed("quorate_image")]);
        }

        let servers = format!("id bigint NOT NULL PRIMARY KEY, beat bigint NOT NULL, facts {blob} NOT NULL");
        statements.push(create("quorate_server", &servers));

        for statement in statements {
            self.run(SqlStatement::write(&statement, &[])).await?;
        }
        Ok(())
    }

    async fn append_part(&mut self, after: JournalPosition, part: i64, mark: i64, data: &[u8]) -> DatabaseResult<bool> {
        const PREDECESSOR: &str = "FROM quorate_journal WHERE seq = ? AND part = 0 AND mark = ?";
        let ignore = self.ignore_duplicates_clause();
        let values =
            [Number(after.seq + 1), Number(part), Number(mark), Bytes(data), Number(after.seq), Number(after.mark)];
        // The predecessor is locked so that trimming or a restore cannot delete it at the same time. MySQL does that
        // by itself under REPEATABLE READ ("Locks Set by Different SQL Statements in InnoDB").
        let (source, values) = match self.kind() {
            _ if after.seq == 0 => {
                let empty =
                    "FROM (SELECT count(*) AS found FROM quorate_journal WHERE part = 0) AS journal WHERE found = 0";
                (empty.to_owned(), &values[..4])
            }
            DatabaseKind::Postgres => {
                let turn = format!("(SELECT pg_advisory_xact_lock_shared({JOURNAL_LOCK_KEY})) IS NOT NULL");
                (format!("{PREDECESSOR} AND {turn} FOR KEY SHARE"), &values[..])
            }
            DatabaseKind::Mysql => (PREDECESSOR.to_owned(), &values[..]),
        };
        let text = format!("{INSERT_ENTRY} SELECT ?, ?, ?, ? {source}{ignore}");
        let statement = SqlStatement::write(&text, values);
        self.run_write(if data.len() > BULK_BYTES { statement.bulk() } else { statement }).await
    }

    /// Lists the row `seq` and those after it, as sequence number, part, mark, length, and data if it is small.
    async fn list_rows(&mut self, seq: i64, limit: usize) -> DatabaseResult<Vec<ResultRow>> {
        let text = format!(
            "SELECT seq, part, mark, CAST(octet_length(data) AS {}), \
             CASE WHEN seq > ? AND octet_length(data) <= {MAX_INLINE_BYTES} THEN data END AS data \
             FROM quorate_journal WHERE seq >= ? AND (seq > ? OR part = 0) ORDER BY seq, part LIMIT ?",
            self.integer_type()
        );
        let values = [Number(seq), Number(seq), Number(seq), Number(i64::try_from(limit).unwrap_or(i64::MAX))];
        Ok(self.run(SqlStatement::read(&text, &values).bulk()).await?.rows)
    }

    /// Fetches the entries after `seq` until they add up to `max_bytes`.
    async fn fetch_page(&mut self, seq: i64, max_bytes: i64) -> DatabaseResult<JournalPage> {
        let mut limit = self.page_rows.min(MAX_PAGE_ROWS);
        let mut rows = self.list_rows(seq, limit).await?;
        // One entry can have more parts than a page has rows.
        while rows.len() == limit && !rows.iter().any(|row| row.number(0) > seq && row.number(1) == 0) {
            limit *= 4;
            rows = self.list_rows(seq, limit).await?;
        }

        let mut page = JournalPage { has_more: rows.len() == limit, ..JournalPage::default() };
        let mut bytes = 0;
        let mut entry = Vec::new();
        self.page_rows = limit.saturating_mul(2);
        for (index, row) in rows.iter_mut().enumerate() {
            let position = JournalPosition { seq: row.number(0), mark: row.number(2) };
            if position.seq == seq {
                page.anchor = Some(position.mark);
                continue;
            }

            let is_full = bytes >= max_bytes && entry.is_empty();
            let Some(data) = (if is_full { None } else { self.fetch_row_data(row).await? }) else {
                // MySQL reads a large value to find its length, so avoid listing many more of them than are used.
                self.page_rows = (index + 2).max(MIN_PAGE_ROWS);
                page.has_more = true;
                break;
            };

            bytes += row.number(3);
            if entry.is_empty() {
                entry = data;
            } else {
                entry.extend(data);
            }
            if row.number(1) == 0 {
                page.entries.push(JournalEntry { position, data: std::mem::take(&mut entry).into() });
            }
        }

        Ok(page)
    }

    /// Returns the data of a listed row, and fetches it if necessary. Returns `None` if the row was deleted after it
    /// was listed.
    async fn fetch_row_data(&mut self, listed: &mut ResultRow) -> DatabaseResult<Option<Vec<u8>>> {
        const TEXT: &str = "SELECT data FROM quorate_journal WHERE seq = ? AND part = ? AND mark = ?";
        if listed.data.is_some() {
            return Ok(listed.data.take());
        }
        let values = [0, 1, 2].map(|column| Number(listed.number(column)));
        Ok(self.first_row(SqlStatement::read(TEXT, &values).bulk()).await?.and_then(|row| row.data))
    }
}

impl SharedDatabase for ConnectionPool {
    fn tables(self: Arc<Self>) -> Box<dyn DatabaseTables> {
        Box::new(JournalClient::new(self))
    }

    fn each_host(&self) -> Vec<Box<dyn DatabaseTables>> {
        (0..self.endpoint.places.len())
            .map(|host| ConnectionPool::for_host(self.endpoint.clone(), host).tables())
            .collect()
    }

    fn datastore(&self) -> Datastore {
        self.endpoint.kind.datastore()
    }

    fn place(&self) -> String {
        self.preferred_address()
    }
}

#[async_trait]
impl DatabaseTables for JournalClient {
    fn place(&self) -> String {
        self.pool.place()
    }

    async fn connect(&mut self) -> DatabaseResult<usize> {
        self.part_bytes().await
    }

    async fn prepare(&mut self) -> DatabaseResult<()> {
        let own_schema = match self.kind() {
            DatabaseKind::Postgres => "table_schema = ANY (current_schemas(false))",
            DatabaseKind::Mysql => "table_schema = database()",
        };
        let tables = |condition: &str| {
            format!("SELECT count(*) FROM information_schema.tables WHERE {own_schema} AND {condition}")
        };

        if self.count(&tables("table_name = 'kine'")).await? > 0 {
            return Err(DatabaseError::OfKine(self.place()));
        }

        let ours = "table_name IN ('quorate_journal', 'quorate_image', 'quorate_server')";
        let mut attempts = 0;
        while self.count(&tables(ours)).await? < 3 {
            attempts += 1;
            match self.create_tables().await {
                // If two servers create a table at the same time, PostgreSQL rejects one of them.
                Err(DatabaseError::Conflict(_)) if attempts < MAX_CREATE_ATTEMPTS => {
                    tokio::time::sleep(CREATE_RETRY_INTERVAL).await;
                }
                Err(failure) => return Err(failure),
                Ok(()) => break,
            }
        }

        if self.kind() == DatabaseKind::Mysql
            && self.count(&tables(&format!("{ours} AND engine <> 'InnoDB'"))).await? > 0
        {
            return Err(DatabaseError::Unsupported {
                place: self.place(),
                why: "quorate's tables do not use the InnoDB storage engine".to_owned(),
                remedy: "for quorate_journal, quorate_image and quorate_server, run: ALTER TABLE NAME ENGINE=InnoDB"
                    .to_owned(),
            });
        }

        Ok(())
    }

    async fn newest(&mut self) -> DatabaseResult<JournalPosition> {
        const TEXT: &str = "SELECT seq, mark FROM quorate_journal ORDER BY seq DESC, part DESC LIMIT 1";
        let row = self.first_row(SqlStatement::read(TEXT, &[])).await?.unwrap_or_default();
        Ok(JournalPosition { seq: row.number(0), mark: row.number(1) })
    }

    async fn confirm_newest(&mut self, is_suspect: bool) -> DatabaseResult<JournalPosition> {
        match self.newest_on_primary(is_suspect).await {
            // The connection may have been cut while it was idle, or another host may be the primary now.
            Err(DatabaseError::Unreachable { .. } | DatabaseError::ReadOnly(_) | DatabaseError::Conflict(_)) => {
                self.newest_on_primary(is_suspect).await
            }
            newest => newest,
        }
    }

    async fn mark_of(&mut self, seq: i64) -> DatabaseResult<Option<i64>> {
        const TEXT: &str = "SELECT mark FROM quorate_journal WHERE seq = ? AND part = 0";
        Ok(self.first_row(SqlStatement::read(TEXT, &[Number(seq)])).await?.map(|row| row.number(0)))
    }

    async fn entries_after(&mut self, seq: i64) -> DatabaseResult<JournalPage> {
        self.fetch_page(seq, MAX_PAGE_BYTES).await
    }

    async fn next_entry(&mut self, seq: i64) -> DatabaseResult<JournalPage> {
        self.page_rows = MIN_PAGE_ROWS;
        self.fetch_page(seq, 1).await
    }

    async fn append(&mut self, after: JournalPosition, mark: i64, data: &[u8]) -> DatabaseResult<bool> {
        let part_bytes = self.part_bytes().await?;
        if data.len() <= part_bytes {
            return self.append_part(after, 0, mark, data).await;
        }
        let is_own_transaction = !self.is_in_transaction();
        if is_own_transaction {
            self.begin("").await?;
        }
        let first = 1 - i64::try_from(data.len().div_ceil(part_bytes)).unwrap_or(i64::MAX);
        for (part, piece) in (first..).zip(data.chunks(part_bytes)) {
            if !self.append_part(after, part, mark, piece).await? {
                self.release().await;
                return Ok(false);
            }
        }
        if is_own_transaction {
            self.end(TransactionEnd::BulkCommit).await?;
        }
        Ok(true)
    }

    async fn confirm(&mut self, position: JournalPosition) -> DatabaseResult<bool> {
        // If a session is terminated while its commit waits for a synchronous standby, the commit becomes visible
        // although no standby has it. A later commit waits for the standby again.
        const COLUMN: &str = "(SELECT count(*) FROM quorate_journal WHERE seq = ? AND part = 0 AND mark = ?)";
        Ok(self.query_and_commit(COLUMN, &[Number(position.seq), Number(position.mark)]).await?.number(0) > 0)
    }

    async fn lock(&mut self, lock: JournalLock) -> DatabaseResult<()> {
        let statements = match (self.kind(), lock) {
            (_, JournalLock::Nothing) => String::new(),
            (DatabaseKind::Postgres, JournalLock::Turn) => format!("SELECT pg_advisory_xact_lock({JOURNAL_LOCK_KEY})"),
            (DatabaseKind::Postgres, JournalLock::Replace) => "LOCK TABLE quorate_journal IN EXCLUSIVE MODE".to_owned(),
            // Locking the last row and the gap after it blocks appends. Two servers that both held that gap would
            // deadlock, so they first queue for the oldest row.
            (DatabaseKind::Mysql, _) => "SELECT seq FROM quorate_journal ORDER BY seq, part LIMIT 1 FOR UPDATE; \
                 SELECT seq FROM quorate_journal ORDER BY seq DESC, part DESC LIMIT 1 FOR UPDATE"
                .to_owned(),
        };
        self.begin(&statements).await
    }

    async fn commit(&mut self) -> DatabaseResult<()> {
        self.end(TransactionEnd::Commit).await
    }

    async fn release(&mut self) {
        // If this fails, the connection is closed, which also rolls back.
        let _ = self.end(TransactionEnd::Rollback).await;
    }

    async fn restart_journal(&mut self, entry: &JournalEntry) -> DatabaseResult<()> {
        let text = format!("{INSERT_ENTRY} VALUES (?, 0, ?, ?)");
        let values = [Number(entry.position.seq), Number(entry.position.mark), Bytes(&entry.data)];
        if self.run_write(SqlStatement::write(&text, &values)).await? {
            return Ok(());
        }
        Err(DatabaseError::Conflict(self.place()))
    }

    async fn span(&mut self, after: i64, until: i64, rows: i64) -> DatabaseResult<Option<JournalSpan>> {
        let text = format!(
            "SELECT max(seq), CAST(sum(bytes) AS {}) FROM (SELECT seq, octet_length(data) AS bytes \
             FROM quorate_journal WHERE seq > ? AND seq <= ? ORDER BY seq LIMIT ?) AS span",
            self.integer_type()
        );
        let row =
            self.first_row(SqlStatement::read(&text, &[Number(after), Number(until), Number(rows)]).bulk()).await?;
        let span = row.map(|row| JournalSpan { last: row.number(0), bytes: row.number(1).unsigned_abs() });
        Ok(span.filter(|span| span.last > after))
    }

    async fn delete_entries(&mut self, after: i64, until: i64, kept: i64) -> DatabaseResult<bool> {
        let text = format!("DELETE FROM quorate_journal WHERE seq > ? AND seq <= ? AND {IMAGE_IS_COMPLETE}");
        self.run_write(SqlStatement::write(&text, &[Number(after), Number(until), Number(kept)]).bulk()).await
    }

    async fn newest_image(&mut self) -> DatabaseResult<Option<StoredImage>> {
        const TEXT: &str =
            "SELECT seq, part, data FROM quorate_image WHERE part IN (?, ?) ORDER BY seq DESC, part DESC";
        let rows = self.run(SqlStatement::read(TEXT, &[Number(part::COMPLETE), Number(part::DAMAGED)])).await?.rows;
        let Some(complete) = rows.iter().find(|row| row.number(1) == part::COMPLETE) else { return Ok(None) };
        let (parts, cluster) = complete.data.as_deref().and_then(<[u8]>::split_first_chunk).ok_or(MalformedEntry)?;
        let seq = complete.number(0);
        Ok(Some(StoredImage {
            seq,
            parts: i64::from_be_bytes(*parts),
            cluster: u64::from_be_bytes(cluster.try_into().map_err(|_| MalformedEntry)?),
            is_damaged: rows.iter().any(|row| (row.number(0), row.number(1)) == (seq, part::DAMAGED)),
        }))
    }

    async fn image_extents(&mut self) -> DatabaseResult<Vec<ImageExtent>> {
        const TEXT: &str = "SELECT seq, max(part) FROM quorate_image WHERE seq > 0 GROUP BY seq ORDER BY seq";
        let rows = self.run(SqlStatement::read(TEXT, &[]).bulk()).await?.rows;
        Ok(rows.iter().map(|row| ImageExtent { seq: row.number(0), last_part: row.number(1) }).collect())
    }

    async fn image_part(&mut self, seq: i64, part: i64) -> DatabaseResult<Option<Vec<u8>>> {
        const TEXT: &str = "SELECT data FROM quorate_image WHERE seq = ? AND part = ?";
        Ok(self
            .first_row(SqlStatement::read(TEXT, &[Number(seq), Number(part)]).bulk())
            .await?
            .and_then(|row| row.data))
    }

    async fn add_image_part(&mut self, seq: i64, part: i64, data: &[u8]) -> DatabaseResult<bool> {
        let text = format!("{INSERT_PART} VALUES (?, ?, ?){}", self.ignore_duplicates_clause());
        self.run_write(SqlStatement::write(&text, &[Number(seq), Number(part), Bytes(data)]).bulk()).await
    }

    async fn complete_image(&mut self, position: JournalPosition, parts: i64, cluster: u64) -> DatabaseResult<bool> {
        /// The rows of the owner and the manifest.
        const OTHER_ROWS: i64 = 2;
        let text = format!(
            "{INSERT_PART} SELECT ?, ?, ? FROM (SELECT count(*) AS found FROM quorate_image WHERE seq = ?) AS parts \
             WHERE found = ? AND EXISTS (SELECT 1 FROM quorate_journal WHERE seq = ? AND part = 0 AND mark = ?){}",
            self.ignore_duplicates_clause()
        );
        let seq = Number(position.seq);
        let data = [parts.to_be_bytes(), cluster.to_be_bytes()].concat();
        let values =
            [seq, Number(part::COMPLETE), Bytes(&data), seq, Number(parts + OTHER_ROWS), seq, Number(position.mark)];
        self.run_write(SqlStatement::write(&text, &values).bulk()).await
    }

    async fn delete_image_parts(&mut self, seq: i64, part: i64, kept: Option<i64>) -> DatabaseResult<()> {
        let mut text = "DELETE FROM quorate_image WHERE seq = ? AND part < ?".to_owned();
        let mut values = vec![Number(seq), Number(part)];
        if let Some(kept) = kept {
            text = format!("{text} AND {IMAGE_IS_COMPLETE}");
            values.push(Number(kept));
        }
        self.run_write(SqlStatement::write(&text, &values).bulk()).await.map(drop)
    }

    async fn heartbeat(&mut self, id: u64, facts: &[u8]) -> DatabaseResult<()> {
        // This statement matches no row, but it needs the same table lock as an append.
        const PROBE: &str = "DELETE FROM quorate_journal WHERE seq = -1 AND part = 0";
        const BEAT: &str = "UPDATE quorate_server SET beat = beat + 1, facts = ? WHERE id = ?";
        let values = [Bytes(facts), Number(id.cast_signed())];
        self.run_write(SqlStatement::write(PROBE, &[])).await?;
        if !self.run_write(SqlStatement::write(BEAT, &values)).await? {
            let text = format!(
                "INSERT INTO quorate_server (facts, id, beat) VALUES (?, ?, 0){}",
                self.ignore_duplicates_clause()
            );
            self.run_write(SqlStatement::write(&text, &values)).await?;
        }
        Ok(())
    }

    async fn check_space(&mut self, id: u64) -> DatabaseResult<()> {
        /// The size of the test row, which is too large for a partly used page.
        const BYTES: usize = 64 << 10;
        const REMOVE: &str = "DELETE FROM quorate_image WHERE seq = 0 AND part = ?";
        // No image has the number 0, and each server uses its own part.
        let part = id.cast_signed().saturating_abs();
        self.run_write(SqlStatement::write(REMOVE, &[Number(part)])).await?;
        self.add_image_part(0, part, &vec![0; BYTES]).await?;
        self.run_write(SqlStatement::write(REMOVE, &[Number(part)])).await.map(drop)
    }

    async fn servers(&mut self) -> DatabaseResult<Vec<ServerRow>> {
        const TEXT: &str = "SELECT id, beat, facts AS data FROM quorate_server ORDER BY id";
        let server = |row: ResultRow| ServerRow {
            id: row.number(0).cast_unsigned(),
            beat: row.number(1),
            facts: row.data.unwrap_or_default(),
        };
        Ok(self.run(SqlStatement::read(TEXT, &[])).await?.rows.into_iter().map(server).collect())
    }

    async fn forget_server(&mut self, id: u64) -> DatabaseResult<()> {
        const TEXT: &str = "DELETE FROM quorate_server WHERE id = ?";
        self.run_write(SqlStatement::write(TEXT, &[Number(id.cast_signed())])).await.map(drop)
    }
}
