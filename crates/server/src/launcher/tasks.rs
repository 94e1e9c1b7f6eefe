//! Tracks the server's background tasks.
//!
//! If a task panics or ends unexpectedly, the server shuts down cleanly, because it would otherwise show an outdated
//! status forever. Each task has a fault point named `task::NAME`.

use std::collections::HashMap;

use futures_util::future::BoxFuture;
use quorate_base::error::diagnostic;
use quorate_base::faults;
use tokio::task::{Id, JoinSet};

/// A background task returned or panicked while the server was running.
#[derive(Debug, thiserror::Error)]
#[error("the background task `{name}` ended unexpectedly: {why}")]
pub(crate) struct TaskEnded {
    name: &'static str,
    why: String,
}

diagnostic!(TaskEnded => TaskEnded("this is a bug in quorate. Restart the server, and report the bug with the output \
     of: journalctl -u quorate-server"));

/// The set of running background tasks, with their names.
#[derive(Debug, Default)]
pub(crate) struct BackgroundTasks {
    set: JoinSet<()>,
    names: HashMap<Id, &'static str>,
}

impl BackgroundTasks {
    /// Spawns `task`, which must keep running until the server shuts down.
    pub(crate) fn spawn(&mut self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn_boxed(name, Box::pin(task));
    }

    /// This function is not generic, so that tokio's task code is compiled only once.
    fn spawn_boxed(&mut self, name: &'static str, task: BoxFuture<'static, ()>) {
        let started = self.set.spawn(async move {
            if faults::point(&format!("task::{name}")).is_ok() {
                task.await;
            }
        });
        self.names.insert(started.id(), name);
    }

    /// Spawns `task`, which may return once its work is done.
    pub(crate) fn spawn_finite(&mut self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn(name, async {
            task.await;
            std::future::pending::<()>().await;
        });
    }

    /// Waits until any task ends unexpectedly, which only happens because of a bug.
    pub(crate) async fn wait_for_any_to_end(&mut self) -> TaskEnded {
        let Some(ended) = self.set.join_next_with_id().await else { return std::future::pending().await };
        let (id, why) = match ended {
            Ok((id, ())) => (id, "it returned".to_owned()),
            Err(error) => (error.id(), error.to_string()),
        };
        TaskEnded { name: self.names.get(&id).copied().unwrap_or("unknown"), why }
    }

    /// Aborts all tasks and waits for them to end, unless a task is stuck on a file system.
    pub(crate) async fn shut_down(&mut self) {
        const ABORT_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(15);
        let _ = tokio::time::timeout(ABORT_TIMEOUT, self.set.shutdown()).await;
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_finite_task_may_return_and_no_task_may_panic() {
        let mut tasks = BackgroundTasks::default();
        tasks.spawn_finite("finished", async {});
        assert!(tokio::time::timeout(Duration::from_secs(3600), tasks.wait_for_any_to_end()).await.is_err());
        tasks.spawn("returned", async {});
        assert_eq!(tasks.wait_for_any_to_end().await.name, "returned");
        tasks.spawn_finite("panicked", async { panic!("a bug") });
        assert_eq!(tasks.wait_for_any_to_end().await.name, "panicked");
    }
}
