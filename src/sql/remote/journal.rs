//! The journal as the thread that writes uses it: it waits for each answer, since the next batch depends on it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::runtime::Handle;

use super::error::DatabaseError;
use super::link::{LastEntry, Link, Position, Stored};
use super::pool::Pool;
use crate::clock;
use crate::random::random;
use crate::sql::log::{Level, log};

/// Between two tries of an entry that may be in the database.
const RETRY: Duration = Duration::from_millis(100);
/// How often that is logged.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub struct Journal {
    runtime: Handle,
    link: Link,
    pub position: Position,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Appended {
    /// It is durable, and the last one.
    Done(Position),
    /// Another server was faster: nothing was written.
    Overtaken,
}

impl Journal {
    /// To be called within a runtime, which does the work.
    #[must_use]
    pub fn new(pool: Arc<Pool>, position: Position) -> Self {
        Self { runtime: Handle::current(), link: Link::of(pool), position }
    }

    /// Adds the entry that follows [`Self::position`].
    ///
    /// If the connection is lost, the entry may be in the database, or get there later. The same one is added again then, as often as it takes:
    /// either it goes through, and an earlier one cannot any more, or there is one, and its mark says whose it is.
    ///
    /// # Errors
    /// If there is no connection, or the database refuses. Nothing was written then.
    pub fn append(&mut self, data: &[u8]) -> Result<Appended, DatabaseError> {
        let position = self.position;
        let seq = position.seq + 1;
        let mark = random::<8>()
            .map(i64::from_le_bytes)
            .map_err(|error| DatabaseError::Unreachable { place: self.link.place(), why: error.to_string() })?;
        let Self { runtime, link, .. } = self;
        runtime.block_on(async {
            link.open().await?;
            let (mut is_uncertain, mut said) = (false, None::<Instant>);
            loop {
                let added = match link.append(position, mark, data).await {
                    Ok(false) if is_uncertain => link.look(seq).await.map(|(found, _)| found == Some(mark)),
                    added => added,
                };
                match added {
                    Ok(true) => return Ok(Appended::Done(Position { seq, mark })),
                    Ok(false) => return Ok(Appended::Overtaken),
                    Err(error) if error.is_answer() && !is_uncertain => return Err(error),
                    Err(error) => {
                        is_uncertain = true;
                        if said.is_none_or(|said| said.elapsed() >= LOG_INTERVAL) {
                            said = Some(clock::monotonic());
                            log(Level::Warn, "waiting for the database, to know what it has", &[("error", &error)]);
                        }
                        tokio::time::sleep(RETRY).await;
                    }
                }
            }
        })
    }

    /// Returns whether this server's last entry is also the database's last entry.
    pub fn is_newest(&mut self) -> Result<bool, DatabaseError> {
        let found = self.runtime.block_on(self.link.look(self.position.seq))?;
        Ok(self.position.compare(found) == LastEntry::Here && !found.1)
    }

    /// Some of the entries that follow, in order; none if this is the last.
    ///
    /// # Errors
    /// [`DatabaseError::Trimmed`] if the next ones are gone, [`DatabaseError::WentBack`] if the last known one is.
    pub fn following(&mut self) -> Result<Vec<Stored>, DatabaseError> {
        let position = self.position;
        let known = position.seq;
        let Self { runtime, link, .. } = self;
        runtime.block_on(async {
            let found = link.after(known).await?;
            // The check comes second, so it also covers a failover between the two statements.
            match position.compare(link.look(known).await?) {
                LastEntry::Gone => Err(DatabaseError::WentBack { known, newest: link.newest().await? }),
                LastEntry::Here if found.first().is_none_or(|first| first.seq == known + 1) => Ok(found),
                LastEntry::Here | LastEntry::Overtaken => Err(DatabaseError::Trimmed(known)),
            }
        })
    }
}
