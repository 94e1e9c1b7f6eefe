//! Remembers the servers of other clusters that have surveyed this server, so that a split is reported on both sides
//! even if only one side knows the other's address.

use std::collections::BTreeSet;

use parking_lot::Mutex;
use quorate_config::server_url::ServerUrl;
use tokio::sync::Notify;

/// More callers than this are ignored. A cluster has far fewer servers.
const MAX_CALLERS: usize = 16;

/// The control URLs of those servers.
#[derive(Debug, Default)]
pub(super) struct SurveyCallers {
    urls: Mutex<BTreeSet<ServerUrl>>,
    added: Notify,
}

impl SurveyCallers {
    pub(super) fn add(&self, url: ServerUrl) {
        let mut urls = self.urls.lock();
        if urls.len() < MAX_CALLERS && urls.insert(url) {
            self.added.notify_one();
        }
    }

    pub(super) fn remove(&self, url: &ServerUrl) {
        self.urls.lock().remove(url);
    }

    pub(super) fn urls(&self) -> Vec<ServerUrl> {
        self.urls.lock().iter().cloned().collect()
    }

    /// Waits until there is a new caller.
    pub(super) async fn wait_for_new(&self) {
        self.added.notified().await;
    }
}
