//! The task that waits for a recipients file or an identity file that was unusable when the server started.
//!
//! It keeps reading those files until the next reload, because their keys may arrive one at a time. Other changes to
//! the configuration still need a reload.

use std::sync::Arc;
use std::time::Duration;

use quorate_base::job::blocking;
use tokio::sync::mpsc;

use crate::context::LauncherCommand;
use crate::snapshots::service::SnapshotService;

const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Tells the launcher through `commands` whenever such a file has changed.
pub async fn run(service: Arc<SnapshotService>, commands: mpsc::Sender<LauncherCommand>) {
    let mut settings = service.watch_settings();
    loop {
        let waiting = settings.wait_for(|config| config.encryption.awaits_keys()).await;
        let Ok(before) = waiting.map(|config| config.encryption) else { return };
        tokio::time::sleep(POLL_INTERVAL).await;

        let known = before.clone();
        if let Ok(after) = blocking(move || known.read_again()).await
            && after != before
        {
            let _ = commands.send(LauncherCommand::UseKeys { before: Box::new(before), after: Box::new(after) }).await;
        }
    }
}
