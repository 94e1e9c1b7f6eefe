//! What a server does because others write to the same database: it learns of their changes, shows that it is alive, and asks before it answers
//! a read whether it knows everything.

use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot, watch};

use super::following::{Answer, Following, MOST_WAITING};
use super::handle::{Engine, Job};
use super::refusal::Refusal;
use crate::clock;
use crate::sql::log::{Level, log};
use crate::sql::remote::copy;
use crate::sql::remote::error::DatabaseError;
use crate::sql::remote::link::{LastEntry, Link};
use crate::sql::remote::servers::{self, BEAT, Observer, Server};

/// How often the database is asked for changes, in case a notification was lost.
const POLL: Duration = Duration::from_secs(1);
/// How often it is looked whether an image is due.
const IMAGE_INTERVAL: Duration = Duration::from_secs(5);
/// Bytes of entries after which one is due, however few they are.
const IMAGE_BYTES: u64 = 64 << 20;
/// How long a read waits for the database (etcd's limit for a request).
const READ_TIMEOUT: Duration = Duration::from_secs(7);
/// The same while it is known not to answer: the launcher waits for 5 s, and shows the reason.
const KNOWN_TROUBLE: Duration = Duration::from_secs(3);

/// When the next image of the whole state is due, so that a new server need not repeat everything.
#[derive(Clone, Copy, Debug)]
pub struct ImagePolicy {
    /// As etcd's `snapshot-count`.
    pub entries: i64,
}

impl Engine {
    /// Waits until the copy has everything that any server has acknowledged before.
    pub async fn confirm(&self) -> Result<(), Refusal> {
        let Some(following) = &self.shared.following else { return Ok(()) };
        let asked = async {
            let (reply, answer) = oneshot::channel();
            following.waiting.send(reply).await.map_err(|_| Refusal::Stopped)?;
            let newest = answer.await.map_err(|_| Refusal::Stopped)??;
            let mut position = following.position.subscribe();
            if position.borrow().seq < newest {
                self.catch_up().await;
            }
            position.wait_for(|position| position.seq >= newest).await.map(|_| ()).map_err(|_| Refusal::Stopped)
        };
        tokio::time::timeout(if following.has_trouble() { KNOWN_TROUBLE } else { READ_TIMEOUT }, asked)
            .await
            .unwrap_or_else(|_| Err(following.why_late()))
    }

    /// Another server has written.
    pub async fn catch_up(&self) {
        // Fails only if the writer has ended, and the server with it.
        let _ = self.jobs.send(Job::CatchUp).await;
    }

    /// The same, if this entry of it is not known yet.
    pub async fn learn(&self, seq: i64) {
        if self.shared.following.as_ref().is_some_and(|following| following.position.borrow().seq < seq) {
            self.catch_up().await;
        }
    }

    /// The last entry that the copy has; 0 with a database of its own.
    #[must_use]
    pub fn last_entry(&self) -> i64 {
        self.shared.following.as_ref().map_or(0, |following| following.position.borrow().seq)
    }

    /// The last entry of this server, and the servers that want to know of it.
    #[must_use]
    pub fn news(&self) -> Option<(watch::Receiver<i64>, watch::Receiver<Vec<Server>>)> {
        let following = self.shared.following.as_ref()?;
        Some((following.written.subscribe(), following.live.subscribe()))
    }

    /// All servers that are alive, this one included; with a database of its own, `None`.
    #[must_use]
    pub fn servers(&self) -> Option<Vec<Server>> {
        self.shared.following.as_ref().map(|following| following.live.borrow().clone())
    }

    /// The server that does what one has to do; 0 while the database that servers share does not answer, as etcd says that there is none.
    #[must_use]
    pub fn leader(&self) -> u64 {
        match &self.shared.following {
            Some(following) if following.has_trouble() => 0,
            Some(following) => servers::leader(&following.live.borrow()),
            None => self.shared.identity.member_id,
        }
    }

    /// Why writes are refused, if the database that servers share does that.
    #[must_use]
    pub fn refusal_of_writes(&self) -> Option<Refusal> {
        self.shared.following.as_ref()?.refusal()
    }

    #[must_use]
    pub fn leads(&self) -> bool {
        self.leader() == self.shared.identity.member_id
    }

    /// Runs as long as the engine. Returns why the copy cannot be used any more.
    pub(super) async fn follow(&self) -> Refusal {
        let Some(following) = &self.shared.following else { return std::future::pending().await };
        let Some(questions) = following.questions.lock().take() else { return Refusal::Stopped };
        tokio::select! {
            failure = self.watch_database(following) => failure.into(),
            () = answer(following, questions) => Refusal::Stopped,
        }
    }

    /// One short statement a second, and nothing else.
    async fn watch_database(&self, following: &Following) -> DatabaseError {
        let (mut link, mut observer) = (Link::of(following.pool.clone()), Observer::default());
        let (beats, mut turn, mut is_new) = (BEAT.as_secs().max(2), 0, true);
        let facts = serde_json::to_vec(&following.own.facts).unwrap_or_default();
        let id = following.own.id.cast_signed();
        loop {
            let done = match turn % beats {
                0 => link.beat(id, &facts, is_new).await.map(|()| is_new = false),
                1 => match link.servers().await {
                    Ok(rows) => {
                        let (live, gone) = observer.look(&following.own, rows, clock::monotonic());
                        following.live.send_if_modified(|known| {
                            let is_news = *known != live;
                            *known = live;
                            is_news
                        });
                        // One of them is enough.
                        match gone.first().filter(|_| self.leads()) {
                            Some(gone) => link.forget(*gone).await,
                            None => Ok(()),
                        }
                    }
                    Err(error) => Err(error),
                },
                _ if following.was_asked() && turn % beats != 2 => Ok(()),
                _ => self.look(following, &mut link).await,
            };
            turn += 1;
            // Clients may have stopped trying.
            if done.is_ok() && following.refusal().is_some() && link.try_room(id).await.is_ok() {
                following.note_refusal(None);
            }
            match done {
                Ok(()) => following.note_trouble(None),
                Err(error) if !error.ends_copy() => {
                    log(Level::Warn, "the database cannot be asked", &[("error", &error)]);
                    following.note_trouble(Some(error.into()));
                }
                Err(error) => return error,
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// Looks for entries whose notification was lost, and whether the database is the one that the copy was made from.
    async fn look(&self, following: &Following, link: &mut Link) -> Result<(), DatabaseError> {
        let known = *following.position.borrow();
        let found = link.look(known.seq).await?;
        if known.compare(found) == LastEntry::Gone {
            return Err(DatabaseError::WentBack { known: known.seq, newest: link.newest().await? });
        }
        if found.1 {
            self.catch_up().await;
        }
        Ok(())
    }
}

impl Engine {
    /// Stores an image of the whole state in the shared database from time to time, if this server leads. Never returns.
    pub async fn store_images(&self, policy: ImagePolicy) {
        let Some(following) = &self.shared.following else { return std::future::pending().await };
        let mut link = Link::of(following.pool.clone());
        let mut known: Option<(i64, u64)> = None;
        loop {
            tokio::time::sleep(IMAGE_INTERVAL).await;
            if !self.leads() {
                known = None;
                continue;
            }
            let (last, packed) = match known {
                Some(known) => known,
                None => match link.since_image().await {
                    Ok((last, packed, bytes)) => {
                        following.bytes.store(bytes, Ordering::Relaxed);
                        *known.insert((last, packed))
                    }
                    Err(_) => continue,
                },
            };
            let (entries, bytes) = (following.position.borrow().seq - last, following.bytes.load(Ordering::Relaxed));
            // As much is written for images as for entries, at most.
            if bytes < packed || (entries < policy.entries && bytes < IMAGE_BYTES) {
                continue;
            }
            known = None;
            let stored = async {
                let seq = |rows: &rusqlite::Connection| {
                    crate::sql::store::setting(rows, crate::sql::store::SEQ).map(Option::unwrap_or_default)
                };
                let (file, seq) = self.positioned_image(seq).await.map_err(|error| error.to_string())?;
                let stored = copy::store_image(&mut link, file, seq, self.identity().cluster_id).await;
                stored.map(|()| seq).map_err(|error| error.to_string())
            };
            match stored.await {
                Ok(seq) => log(Level::Info, "stored an image of the state in the database", &[("entry", &seq)]),
                Err(why) => log(Level::Warn, "cannot store an image of the state in the database", &[("error", &why)]),
            }
        }
    }
}

/// Asks for the newest entry, once for all reads that have come meanwhile.
async fn answer(following: &Following, mut questions: mpsc::Receiver<Answer>) {
    let mut link = Link::of(following.pool.clone());
    let mut waiting = Vec::new();
    while questions.recv_many(&mut waiting, MOST_WAITING).await > 0 {
        let known = *following.position.borrow();
        let newest = async {
            let newest = link.newest().await?;
            match known.compare(link.look(known.seq).await?) {
                LastEntry::Gone => Err(DatabaseError::WentBack { known: known.seq, newest }),
                LastEntry::Here | LastEntry::Overtaken => Ok(newest),
            }
        };
        let newest = newest.await.map_err(Refusal::from);
        following.is_asked();
        for question in waiting.drain(..) {
            let _ = question.send(newest.clone());
        }
    }
}
