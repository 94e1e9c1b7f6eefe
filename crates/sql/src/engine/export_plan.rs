//! Measures the records of a snapshot before it is streamed, because the first page of a bbolt file refers to its last
//! pages.
//!
//! No data can be sent until this is done, so a second connection measures the newer half of the rows in parallel.

use std::io;
use std::ops::Range;
use std::sync::mpsc;

use quorate_boltdb::keyspace;
use rusqlite::{Connection, Transaction};

use super::export_error::ExportError;
use crate::store;

/// How many sizes the second thread sends at once.
const SIZES_PER_MESSAGE: usize = 4096;
/// How many times to try starting both transactions without a commit between them.
const MAX_ATTEMPTS: usize = 5;

/// The lengths of a key and its value in etcd's bucket `key`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RecordSize {
    pub(super) key: usize,
    pub(super) value: usize,
}

/// A read transaction, and if possible a second connection that sees exactly the same state.
pub(super) struct ParallelReaders<'c> {
    main: Transaction<'c>,
    twin: Option<Connection>,
}

impl<'c> ParallelReaders<'c> {
    /// Starts a read transaction on both connections. Falls back to `main` alone if commits keep coming between them.
    pub(super) fn begin(main: &'c Connection, twin: Option<Connection>) -> rusqlite::Result<Self> {
        // This query also starts the read transaction. Its result changes whenever another connection has committed.
        let version = |connection: &Connection| connection.query_row("PRAGMA data_version", [], |row| row.get(0));
        if let Some(twin) = twin {
            for _ in 0..MAX_ATTEMPTS {
                let before: i64 = version(&twin)?;
                let reading = main.unchecked_transaction()?;
                version(&reading)?;
                twin.execute_batch("BEGIN")?;
                if version(&twin)? == before {
                    return Ok(Self { main: reading, twin: Some(twin) });
                }
                twin.execute_batch("ROLLBACK")?;
            }
        }
        Ok(Self { main: main.unchecked_transaction()?, twin: None })
    }

    pub(super) fn main(&self) -> &Connection {
        &self.main
    }

    /// Passes the size of each record to `each`, in order, and closes the second connection.
    pub(super) fn measure_records(
        &mut self,
        mut each: impl FnMut(RecordSize) -> io::Result<()>,
    ) -> Result<(), ExportError> {
        let Some(twin) = self.twin.take() else { return measure_rows(&self.main, 0..i64::MAX, each) };
        let middle = "SELECT coalesce(((SELECT min(id) FROM log) + (SELECT max(id) FROM log)) / 2, 0)";
        let middle = self.main.query_row(middle, [], |row| row.get(0))?;
        std::thread::scope(|scope| {
            let (sender, newer_half) = mpsc::channel();
            let measure_newer_half = move || {
                let send = |sizes| sender.send(sizes).map_err(|_| io::Error::from(io::ErrorKind::BrokenPipe));
                let mut sizes = Vec::new();
                measure_rows(&twin, middle..i64::MAX, |size| {
                    sizes.push(size);
                    if sizes.len() < SIZES_PER_MESSAGE { Ok(()) } else { send(std::mem::take(&mut sizes)) }
                })?;
                Ok(send(sizes)?)
            };
            let helper = std::thread::Builder::new().name("snapshot".into()).spawn_scoped(scope, measure_newer_half)?;
            measure_rows(&self.main, 0..middle, &mut each)?;
            newer_half.into_iter().flatten().try_for_each(each)?;
            helper.join().unwrap_or_else(|_| Err(io::Error::other("the thread that measures records failed").into()))
        })
    }
}

fn measure_rows(
    connection: &Connection,
    ids: Range<i64>,
    mut each: impl FnMut(RecordSize) -> io::Result<()>,
) -> Result<(), ExportError> {
    let mut key = Vec::new();
    let mut record = Vec::new();
    let mut outcome = Ok(());
    store::scan_keys_in(connection, ids, |row, value_length| {
        keyspace::encode(&row.change(), &mut key, &mut record);
        outcome =
            each(RecordSize { key: key.len(), value: record.len() + keyspace::encoded_value_length(value_length) });
        Ok(outcome.is_ok())
    })?;
    Ok(outcome?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::{SqliteStore, StoreIdentity};

    #[test]
    fn two_readers_measure_the_same_as_one_despite_later_commits() {
        let dir = tempfile::tempdir().unwrap();
        SqliteStore::create(dir.path(), StoreIdentity { cluster_id: 1, member_id: 1 }, |_| Ok(())).unwrap();
        let store = SqliteStore::open(dir.path()).unwrap();
        let [writer, first, second] = [(); 3].map(|()| store.connect().unwrap());
        let fill = "WITH RECURSIVE n(i) AS (SELECT 2 UNION ALL SELECT i + 1 FROM n WHERE i < 10000)
            INSERT INTO log SELECT i, i, 0, 0, i, 1, 0, x'6b', zeroblob(i % 300) FROM n";
        writer.execute_batch(fill).unwrap();
        let alone = ParallelReaders::begin(&first, None).unwrap();
        let expected = sizes(alone);
        let twins = ParallelReaders::begin(&second, Some(store.connect().unwrap())).unwrap();
        assert!(twins.twin.is_some());
        writer.execute_batch("DELETE FROM log WHERE id % 3 = 0").unwrap();
        assert!(expected.len() == 9999 && sizes(twins) == expected);
    }

    fn sizes(mut readers: ParallelReaders<'_>) -> Vec<RecordSize> {
        let mut sizes = Vec::new();
        let collect = |size| {
            sizes.push(size);
            Ok(())
        };
        readers.measure_records(collect).unwrap();
        sizes
    }
}
