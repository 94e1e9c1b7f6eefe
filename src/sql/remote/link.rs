//! What uses one connection to the database at a time, made when it is needed, and the statements that it understands.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::TryStreamExt as _;
use sqlx::error::DatabaseError as DatabaseFailure;
use sqlx::postgres::PgConnection;
use sqlx::{AssertSqlSafe, Row as _};
use tokio::sync::OwnedSemaphorePermit;

use super::connection::{CONNECT_TIMEOUT, Open, connect};
use super::entry::Malformed;
use super::error::{DatabaseError, of_statement};
use super::pool::Pool;
use crate::config::datastore::{Endpoint, Kind, Place};

/// Of a short statement. An entry that takes longer is added again.
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(5);
/// Of one that has a large value.
const LONG_TIMEOUT: Duration = Duration::from_secs(60);
/// For another server that makes the same tables.
const AFTER_OTHERS: Duration = Duration::from_millis(300);

pub struct Link {
    pool: Arc<Pool>,
    /// For a statement or a transaction; then it goes back to the pool.
    open: Option<Open>,
    permit: Option<OwnedSemaphorePermit>,
    /// The place that answered last.
    last: usize,
    is_in_transaction: bool,
}

impl std::fmt::Debug for Link {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Link")
    }
}

/// An entry that a copy has. Two databases have none with the same number and mark.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Position {
    pub seq: i64,
    pub mark: i64,
}

/// What the database has of the last entry of a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LastEntry {
    Here,
    /// It was removed: others have added more entries, or a restore has replaced all of them.
    Overtaken,
    /// The database went back in time, or is another one.
    Gone,
}

impl Position {
    /// `found` is what [`Link::look`] says of it.
    #[must_use]
    pub fn compare(self, found: (Option<i64>, bool)) -> LastEntry {
        match found {
            (Some(mark), _) if mark == self.mark => LastEntry::Here,
            (None, true) => LastEntry::Overtaken,
            _ if self.seq == 0 => LastEntry::Here,
            _ => LastEntry::Gone,
        }
    }
}

/// The whole state after an entry: a database of an etcd, packed, in parts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Image {
    pub seq: i64,
    pub parts: i64,
    pub cluster: u64,
}

/// A row of `quorate_journal`: an entry, or a part of a long one. The last part has the number 0, those before it are negative.
#[derive(Debug)]
struct Part {
    seq: i64,
    number: i64,
    mark: i64,
    data: Vec<u8>,
}

/// An entry as it is stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stored {
    pub seq: i64,
    /// Random: by it a server knows its own entries, and the database that it knows.
    pub mark: i64,
    pub data: Vec<u8>,
}

/// Bytes of a part: every MySQL takes a packet of this size (`max_allowed_packet` is 4 MiB at least).
const PART: usize = 3 << 20;
/// Rows and bytes that are read at a time.
const MOST_ROWS: i64 = 256;
const MOST_BYTES: usize = 16 << 20;

/// Runs a statement on either database: `act` is what is done with the query and the connection. Without it, there is no answer to read.
macro_rules! run {
    ($link:expr, $timeout:expr, $text:expr, [$($value:expr),*]) => {
        run!($link, $timeout, $text, [$($value),*], |query, connection| query.execute(connection).await.map(|_| ()))
    };
    ($link:expr, $timeout:expr, $text:expr, [$($value:expr),*], |$query:ident, $connection:ident| $act:expr) => {{
        let text = $text;
        loop {
            let (place, is_inner) = ($link.place(), $link.is_in_transaction);
            let mut is_pooled = false;
            let done = tokio::time::timeout($timeout, async {
                // The first one shows whether there is a pooler.
                $link.connection().await?;
                is_pooled = $link.pool.is_pooled.load(Ordering::Relaxed);
                let is_wrapped = is_pooled && !is_inner;
                match $link.connection().await? {
                    Open::Postgres(open) => {
                        let open = &mut **open;
                        if is_wrapped {
                            raw(open, "BEGIN", &place).await?;
                        }
                        let done = {
                            let $connection = &mut *open;
                            let $query = sqlx::query(AssertSqlSafe(numbered(&text))).persistent(!is_pooled)$(.bind($value))*;
                            $act.map_err(|error| of_statement(&place, &error))
                        };
                        if is_wrapped && done.is_ok() {
                            raw(open, "COMMIT", &place).await?;
                        }
                        done
                    }
                    Open::Mysql($connection) => {
                        let $connection = &mut **$connection;
                        let $query = sqlx::query(AssertSqlSafe(text.to_owned()))$(.bind($value))*;
                        $act.map_err(|error| of_statement(&place, &error))
                    }
                }
            })
            .await;
            let done = done.unwrap_or_else(|_| Err(DatabaseError::Silent(place)));
            if done.is_err() {
                // Whatever has happened to it: the next statement gets a new one.
                $link.lose();
                if matches!(done, Err(DatabaseError::Pooled(_))) && !is_pooled {
                    $link.pool.is_pooled.store(true, Ordering::Relaxed);
                    // A whole transaction is for its caller to repeat.
                    if !is_inner {
                        continue;
                    }
                }
            } else {
                $link.give_back();
            }
            break done;
        }
    }};
}

/// PostgreSQL has `$1` where MySQL has `?`.
fn numbered(text: &str) -> String {
    let mut parts = text.split('?');
    let first = parts.next().unwrap_or_default().to_owned();
    parts.enumerate().fold(first, |text, (number, part)| format!("{text}${}{part}", number + 1))
}

/// The row is there already (`unique_violation`; `ER_DUP_ENTRY`).
fn is_taken(error: &sqlx::Error) -> bool {
    error.as_database_error().is_some_and(DatabaseFailure::is_unique_violation)
}

impl Link {
    /// With a connection of its own.
    #[must_use]
    pub fn new(endpoint: Arc<Endpoint>) -> Self {
        Self::of(Pool::new(endpoint, 1))
    }

    #[must_use]
    pub fn of(pool: Arc<Pool>) -> Self {
        Self { pool, open: None, permit: None, last: 0, is_in_transaction: false }
    }

    #[must_use]
    pub fn is_postgres(&self) -> bool {
        self.pool.endpoint.kind == Kind::Postgres
    }

    /// Where it is connected to, for messages.
    #[must_use]
    pub fn place(&self) -> String {
        match self.pool.endpoint.places.get(self.last) {
            Some(Place::Host(host, port)) if host.contains(':') => format!("[{host}]:{port}"),
            Some(Place::Host(host, port)) => format!("{host}:{port}"),
            Some(Place::Socket(path)) => path.display().to_string(),
            None => String::new(),
        }
    }

    /// The first server that can be written to, beginning with the last one that could.
    async fn connection(&mut self) -> Result<&mut Open, DatabaseError> {
        let mut failure = None;
        if self.open.is_none() && self.permit.is_none() {
            let (permit, idle) = self.pool.take().await;
            self.permit = permit;
            if let Some((open, place)) = idle {
                (self.open, self.last) = (Some(open), place);
            }
        }
        let endpoint = self.pool.endpoint.clone();
        for _ in 0..endpoint.places.len() {
            if self.open.is_some() {
                break;
            }
            let connecting = tokio::time::timeout(CONNECT_TIMEOUT, connect(&endpoint, self.last, self.place()));
            match connecting.await.unwrap_or_else(|_| Err(DatabaseError::Silent(self.place()))) {
                Ok((open, is_pooled)) => {
                    self.pool.is_pooled.fetch_or(is_pooled, Ordering::Relaxed);
                    self.open = Some(open);
                }
                Err(error) => {
                    failure.get_or_insert(error);
                    self.last = (self.last + 1) % endpoint.places.len();
                }
            }
        }
        match &mut self.open {
            Some(open) => Ok(open),
            None => Err(failure.unwrap_or_else(|| DatabaseError::Silent(String::new()))),
        }
    }

    /// The connection is free for others, but for a transaction.
    fn give_back(&mut self) {
        if self.is_in_transaction {
            return;
        }
        if let Some(open) = self.open.take() {
            self.pool.put((open, self.last));
        }
        self.permit = None;
    }

    fn lose(&mut self) {
        (self.open, self.is_in_transaction) = (None, false);
        self.pool.clear();
        self.permit = None;
    }

    /// Connects if there is no connection, and keeps it for the next statement.
    pub async fn open(&mut self) -> Result<(), DatabaseError> {
        let opened = self.connection().await.map(|_| ());
        if opened.is_err() {
            self.lose();
        }
        opened
    }

    async fn number(&mut self, text: &str) -> Result<i64, DatabaseError> {
        run!(self, STATEMENT_TIMEOUT, text, [], |query, connection| {
            query.fetch_one(connection).await.and_then(|row| row.try_get::<i64, _>(0))
        })
    }

    async fn execute(&mut self, text: &str) -> Result<(), DatabaseError> {
        run!(self, STATEMENT_TIMEOUT, text, [])
    }

    async fn begin(&mut self) -> Result<(), DatabaseError> {
        self.is_in_transaction = true;
        self.control("BEGIN").await
    }

    /// With `COMMIT` or `ROLLBACK`.
    async fn end(&mut self, how: &'static str) -> Result<(), DatabaseError> {
        self.is_in_transaction = false;
        self.control(how).await
    }

    async fn control(&mut self, text: &'static str) -> Result<(), DatabaseError> {
        let place = self.place();
        let done = tokio::time::timeout(STATEMENT_TIMEOUT, async {
            match self.connection().await? {
                Open::Postgres(open) => raw(open, text, &place).await,
                Open::Mysql(open) => {
                    let done = sqlx::raw_sql(text).execute(&mut **open).await;
                    done.map(|_| ()).map_err(|error| of_statement(&place, &error))
                }
            }
        });
        let done = done.await.unwrap_or_else(|_| Err(DatabaseError::Silent(self.place())));
        match done {
            Ok(()) => self.give_back(),
            Err(_) => self.lose(),
        }
        done
    }

    /// Makes the tables if they are missing.
    ///
    /// # Errors
    /// If there is a table of kine.
    pub async fn prepare(&mut self) -> Result<(), DatabaseError> {
        const PRESENT: &str = "SELECT count(*) FROM quorate_server";
        let kind = self.pool.endpoint.kind;
        let schemas = match kind {
            Kind::Postgres => "= ANY (current_schemas(false))",
            Kind::Mysql => "= database()",
        };
        let of_kine = format!(
            "SELECT count(*) FROM information_schema.tables WHERE table_name = 'kine' AND table_schema {schemas}"
        );
        if self.number(&of_kine).await? > 0 {
            return Err(DatabaseError::OfKine(self.place()));
        }
        if self.number(PRESENT).await.is_ok() {
            return Ok(());
        }
        let (blob, end) = match kind {
            Kind::Postgres => ("bytea", ""),
            Kind::Mysql => ("longblob", " ENGINE=InnoDB"),
        };
        let mut statements = vec![
            format!(
                "CREATE TABLE IF NOT EXISTS quorate_journal (seq bigint NOT NULL, part bigint NOT NULL, mark bigint NOT NULL, data {blob} NOT NULL, PRIMARY KEY (seq, part)){end}"
            ),
            format!(
                "CREATE TABLE IF NOT EXISTS quorate_image (seq bigint NOT NULL, part bigint NOT NULL, data {blob} NOT NULL, PRIMARY KEY (seq, part)){end}"
            ),
            format!(
                "CREATE TABLE IF NOT EXISTS quorate_server (id bigint NOT NULL PRIMARY KEY, beat bigint NOT NULL, facts {blob} NOT NULL){end}"
            ),
        ];
        if kind == Kind::Postgres {
            // Most values are small, and large ones are compressed already.
            let plain = |table| format!("ALTER TABLE {table} ALTER COLUMN data SET STORAGE EXTERNAL");
            statements.extend([plain("quorate_journal"), plain("quorate_image")]);
        }
        for statement in statements {
            if let Err(failure) = self.execute(&statement).await {
                // Of two servers that make a table at once, PostgreSQL refuses one.
                tokio::time::sleep(AFTER_OTHERS).await;
                if self.number(PRESENT).await.is_err() {
                    return Err(failure);
                }
            }
        }
        Ok(())
    }

    /// Why the database cannot be used, if that may pass.
    pub async fn trouble(&mut self, limit: Duration) -> Option<DatabaseError> {
        match tokio::time::timeout(limit, self.newest()).await {
            Ok(answer) => answer.err().filter(DatabaseError::may_pass),
            Err(_) => Some(DatabaseError::Silent(self.place())),
        }
    }

    /// The number of the newest entry; 0 if there is none.
    pub async fn newest(&mut self) -> Result<i64, DatabaseError> {
        self.number("SELECT coalesce(max(seq), 0) FROM quorate_journal").await
    }

    /// Adds the entry that follows another one. False if that one has a successor, or is not there.
    pub async fn append(&mut self, after: Position, mark: i64, data: &[u8]) -> Result<bool, DatabaseError> {
        if data.len() <= PART {
            return self.append_part(after, 0, mark, data).await;
        }
        self.begin().await?;
        let first = 1 - i64::try_from(data.len().div_ceil(PART)).unwrap_or(i64::MAX);
        for (part, piece) in (first..).zip(data.chunks(PART)) {
            if !self.append_part(after, part, mark, piece).await? {
                self.end("ROLLBACK").await?;
                return Ok(false);
            }
        }
        self.end("COMMIT").await.map(|()| true)
    }

    async fn append_part(&mut self, after: Position, part: i64, mark: i64, data: &[u8]) -> Result<bool, DatabaseError> {
        // Without an error in the log of the server for each race.
        let end = match self.pool.endpoint.kind {
            Kind::Postgres => " ON CONFLICT DO NOTHING",
            Kind::Mysql => "",
        };
        const INSERT: &str = "INSERT INTO quorate_journal (seq, part, mark, data)";
        let Position { seq: known, mark: known_mark } = after;
        let seq = known + 1;
        let timeout = if data.len() < PART / 2 { STATEMENT_TIMEOUT } else { LONG_TIMEOUT };
        macro_rules! add {
            ($text:expr, [$($value:expr),*]) => {
                run!(self, timeout, $text, [$($value),*], |query, connection| match query.execute(connection).await {
                    Ok(done) => Ok(done.rows_affected() > 0),
                    Err(error) if is_taken(&error) => Ok(false),
                    Err(error) => Err(error),
                })
            };
        }
        if known == 0 {
            return add!(&format!("{INSERT} VALUES (?, ?, ?, ?){end}"), [seq, part, mark, data]);
        }
        // A database that went back in time has not the entry that this one follows.
        let text =
            format!("{INSERT} SELECT ?, ?, ?, ? FROM quorate_journal WHERE seq = ? AND part = 0 AND mark = ?{end}");
        add!(&text, [seq, part, mark, data, known, known_mark])
    }

    /// The mark of an entry, and whether there is a newer one.
    pub async fn look(&mut self, seq: i64) -> Result<(Option<i64>, bool), DatabaseError> {
        const TEXT: &str = "SELECT seq, mark FROM quorate_journal WHERE seq >= ? AND part = 0 ORDER BY seq LIMIT 2";
        let found: Vec<(i64, i64)> = run!(self, STATEMENT_TIMEOUT, TEXT, [seq], |query, connection| {
            let rows = query.fetch_all(connection).await;
            rows.and_then(|rows| rows.iter().map(|row| Ok((row.try_get(0)?, row.try_get(1)?))).collect())
        })?;
        let own = found.iter().find(|(found, _)| *found == seq).map(|(_, mark)| *mark);
        Ok((own, found.iter().any(|(found, _)| *found > seq)))
    }

    /// Some of the entries after this one, in order.
    pub async fn after(&mut self, seq: i64) -> Result<Vec<Stored>, DatabaseError> {
        let text = format!(
            "SELECT seq, part, mark, data FROM quorate_journal WHERE seq > ? ORDER BY seq, part LIMIT {MOST_ROWS}"
        );
        let parts: Vec<Part> = run!(self, LONG_TIMEOUT, &text, [seq], |query, connection| {
            let mut rows = query.fetch(connection);
            let (mut parts, mut bytes) = (Vec::new(), 0);
            loop {
                match rows.try_next().await {
                    Ok(Some(row)) => {
                        let part = (|| {
                            let data: Vec<u8> = row.try_get(3)?;
                            Ok::<_, sqlx::Error>(Part {
                                seq: row.try_get(0)?,
                                number: row.try_get(1)?,
                                mark: row.try_get(2)?,
                                data,
                            })
                        })();
                        match part {
                            Ok(part) => {
                                bytes += part.data.len();
                                let is_end = part.number == 0 && bytes > MOST_BYTES;
                                parts.push(part);
                                if is_end {
                                    break Ok(parts);
                                }
                            }
                            Err(error) => break Err(error),
                        }
                    }
                    Ok(None) => break Ok(parts),
                    Err(error) => break Err(error),
                }
            }
        })?;
        let (mut entries, mut begun) = (Vec::new(), Vec::new());
        for Part { seq, number, mark, data } in parts {
            let mut whole: Vec<u8> = std::mem::take(&mut begun);
            if whole.is_empty() {
                whole = data;
            } else {
                whole.extend(data);
            }
            if number == 0 {
                entries.push(Stored { seq, mark, data: whole });
            } else {
                begun = whole;
            }
        }
        Ok(entries)
    }

    /// Shows that a server is alive. `facts` are written when they are new.
    pub async fn beat(&mut self, id: i64, facts: &[u8], is_new: bool) -> Result<(), DatabaseError> {
        const BEAT: &str = "UPDATE quorate_server SET beat = beat + 1 WHERE id = ?";
        const FORGET: &str = "DELETE FROM quorate_server WHERE id = ?";
        const ADD: &str = "INSERT INTO quorate_server (id, beat, facts) VALUES (?, 0, ?)";
        let is_there = !is_new
            && run!(self, STATEMENT_TIMEOUT, BEAT, [id], |query, connection| {
                query.execute(connection).await.map(|done| done.rows_affected() > 0)
            })?;
        if !is_there {
            run!(self, STATEMENT_TIMEOUT, FORGET, [id])?;
            run!(self, STATEMENT_TIMEOUT, ADD, [id, facts], |query, connection| {
                match query.execute(connection).await {
                    Err(error) if !is_taken(&error) => Err(error),
                    _ => Ok(()),
                }
            })?;
        }
        Ok(())
    }

    /// All servers: ID, beat, facts.
    pub async fn servers(&mut self) -> Result<Vec<(i64, i64, Vec<u8>)>, DatabaseError> {
        const TEXT: &str = "SELECT id, beat, facts FROM quorate_server ORDER BY id";
        run!(self, STATEMENT_TIMEOUT, TEXT, [], |query, connection| {
            let rows = query.fetch_all(connection).await;
            rows.and_then(|rows| {
                rows.iter().map(|row| Ok((row.try_get(0)?, row.try_get(1)?, row.try_get(2)?))).collect()
            })
        })
    }

    /// Removes a server that is gone.
    pub async fn forget(&mut self, id: i64) -> Result<(), DatabaseError> {
        const TEXT: &str = "DELETE FROM quorate_server WHERE id = ?";
        run!(self, STATEMENT_TIMEOUT, TEXT, [id])
    }

    /// The newest complete image.
    pub async fn image(&mut self) -> Result<Option<Image>, DatabaseError> {
        // The part -1 is written last: the number of the others, and the ID of the cluster.
        const TEXT: &str = "SELECT seq, data FROM quorate_image WHERE part = -1 ORDER BY seq DESC LIMIT 1";
        let found: Option<(i64, Vec<u8>)> = run!(self, STATEMENT_TIMEOUT, TEXT, [], |query, connection| {
            let row = query.fetch_optional(connection).await;
            row.and_then(|row| row.map(|row| Ok((row.try_get(0)?, row.try_get(1)?))).transpose())
        })?;
        let Some((seq, facts)) = found else { return Ok(None) };
        let (parts, rest) = facts.split_first_chunk().ok_or(Malformed)?;
        let cluster = rest.try_into().map_err(|_| Malformed)?;
        Ok(Some(Image { seq, parts: i64::from_be_bytes(*parts), cluster: u64::from_be_bytes(cluster) }))
    }

    /// The entry of the last image, its size, and the bytes of the entries after it.
    pub async fn since_image(&mut self) -> Result<(i64, u64, u64), DatabaseError> {
        let last = self.image().await?.map_or(0, |image| image.seq);
        let (to, from) = match self.pool.endpoint.kind {
            Kind::Postgres => ("CAST(", " AS bigint)"),
            Kind::Mysql => ("CAST(", " AS SIGNED)"),
        };
        let sum = |table: &str, range: &str| {
            format!("SELECT {to}coalesce(sum(octet_length(data)), 0){from} FROM {table} WHERE seq {range} {last}")
        };
        let packed = self.number(&sum("quorate_image", "=")).await?;
        let bytes = self.number(&sum("quorate_journal", ">")).await?;
        Ok((last, packed.unsigned_abs(), bytes.unsigned_abs()))
    }

    /// All parts of an image are there.
    pub async fn end_image(&mut self, seq: i64, parts: i64, cluster: u64) -> Result<(), DatabaseError> {
        self.add_image_part(seq, -1, &[parts.to_be_bytes(), cluster.to_be_bytes()].concat()).await
    }

    /// Begins a transaction until whose end no server can add an entry. One that waits to do so finds the last entry gone then: the lock is
    /// granted before its statement gets a snapshot (PostgreSQL, "Explicit Locking"), or its `SELECT` locks what it reads (MySQL, "Locks Set by
    /// Different SQL Statements in InnoDB": `INSERT … SELECT`, and not with READ COMMITTED).
    pub async fn lock_journal(&mut self) -> Result<(), DatabaseError> {
        self.begin().await?;
        match self.pool.endpoint.kind {
            Kind::Postgres => self.control("LOCK TABLE quorate_journal IN EXCLUSIVE MODE").await,
            // With the gap after the last one.
            Kind::Mysql => self.control("SELECT seq FROM quorate_journal ORDER BY seq FOR UPDATE").await,
        }
    }

    /// Makes an image and an entry the only ones that count, at once. To be called after [`Self::lock_journal`].
    pub async fn begin_again(
        &mut self,
        position: Position,
        entry: &[u8],
        parts: i64,
        cluster: u64,
    ) -> Result<(), DatabaseError> {
        const FORGET: &str = "DELETE FROM quorate_journal WHERE seq < ?";
        const ADD: &str = "INSERT INTO quorate_journal (seq, part, mark, data) VALUES (?, 0, ?, ?)";
        let Position { seq, mark } = position;
        self.end_image(seq, parts, cluster).await?;
        run!(self, LONG_TIMEOUT, FORGET, [seq])?;
        run!(self, LONG_TIMEOUT, ADD, [seq, mark, entry])?;
        self.end("COMMIT").await
    }

    pub async fn image_part(&mut self, seq: i64, part: i64) -> Result<Vec<u8>, DatabaseError> {
        const TEXT: &str = "SELECT data FROM quorate_image WHERE seq = ? AND part = ?";
        run!(self, LONG_TIMEOUT, TEXT, [seq, part], |query, connection| {
            query.fetch_one(connection).await.and_then(|row| row.try_get::<Vec<u8>, _>(0))
        })
    }

    pub async fn add_image_part(&mut self, seq: i64, part: i64, data: &[u8]) -> Result<(), DatabaseError> {
        const TEXT: &str = "INSERT INTO quorate_image (seq, part, data) VALUES (?, ?, ?)";
        run!(self, LONG_TIMEOUT, TEXT, [seq, part, data])
    }

    /// Removes images before this one, and what an interrupted one has left, and the entries up to this number.
    pub async fn trim(&mut self, image: i64, entries: i64) -> Result<(), DatabaseError> {
        const IMAGES: &str = "DELETE FROM quorate_image WHERE seq < ?";
        const ENTRIES: &str = "DELETE FROM quorate_journal WHERE seq <= ?";
        for (text, number) in [(IMAGES, image), (ENTRIES, entries)] {
            run!(self, LONG_TIMEOUT, text, [number])?;
        }
        Ok(())
    }

    /// Fails if there is no room for an entry: a part of an image that never counts is written and removed.
    pub async fn try_room(&mut self, server: i64) -> Result<(), DatabaseError> {
        /// More than a page.
        const BYTES: usize = 64 << 10;
        const REMOVE: &str = "DELETE FROM quorate_image WHERE seq = 0 AND part = ?";
        // Of this server alone, and never -1.
        let part = server.saturating_abs();
        run!(self, STATEMENT_TIMEOUT, REMOVE, [part])?;
        self.add_image_part(0, part, &vec![0; BYTES]).await?;
        run!(self, STATEMENT_TIMEOUT, REMOVE, [part])
    }

    /// Removes an image that was not finished.
    pub async fn remove_image(&mut self, seq: i64) -> Result<(), DatabaseError> {
        const TEXT: &str = "DELETE FROM quorate_image WHERE seq = ?";
        run!(self, LONG_TIMEOUT, TEXT, [seq])
    }
}

/// A statement that is not prepared.
async fn raw(connection: &mut PgConnection, text: &'static str, place: &str) -> Result<(), DatabaseError> {
    let done = sqlx::raw_sql(text).execute(connection).await;
    done.map(|_| ()).map_err(|error| of_statement(place, &error))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Between two questions, a restore may replace all entries.
    #[test]
    fn a_copy_that_was_overtaken_is_not_that_of_another_database() {
        let known = Position { seq: 7, mark: 3 };
        for (found, expected) in [
            ((Some(3), false), LastEntry::Here),
            ((Some(3), true), LastEntry::Here),
            ((None, true), LastEntry::Overtaken),
            ((None, false), LastEntry::Gone),
            ((Some(4), true), LastEntry::Gone),
        ] {
            assert_eq!(known.compare(found), expected, "{found:?}");
        }
        assert_eq!(Position::default().compare((None, false)), LastEntry::Here, "of an empty database");
    }
}
