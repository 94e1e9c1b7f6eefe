//! Gives the services the settings that a reload can change.
//!
//! Settings are only handed out as copies. A borrow of the channel holds a lock, and a task that borrowed it twice
//! while a reload was waiting would deadlock the server.

use tokio::sync::watch;
use tokio::sync::watch::error::RecvError;

/// The receiving end of a channel with settings. Each clone tracks for itself which settings it has seen.
#[derive(Clone, Debug)]
pub struct LiveSettings<T>(watch::Receiver<T>);

impl<T: Clone> LiveSettings<T> {
    #[must_use]
    pub const fn new(receiver: watch::Receiver<T>) -> Self {
        Self(receiver)
    }

    /// Returns the current settings.
    #[must_use]
    pub fn get(&self) -> T {
        self.0.borrow().clone()
    }

    /// Returns the current settings, and marks them as seen.
    pub fn get_and_update(&mut self) -> T {
        self.0.borrow_and_update().clone()
    }

    /// Waits for settings that have not been seen, and marks them as seen. Fails if the server is shutting down.
    pub async fn changed(&mut self) -> Result<(), RecvError> {
        self.0.changed().await
    }

    /// Checks for settings that have not been seen.
    #[must_use]
    pub fn has_changed(&self) -> bool {
        self.0.has_changed().unwrap_or(false)
    }

    /// Marks the current settings as not seen.
    pub fn mark_changed(&mut self) {
        self.0.mark_changed();
    }

    /// Waits until the settings satisfy `condition`, and returns them. Fails if the server is shutting down.
    pub async fn wait_for(&mut self, condition: impl Fn(&T) -> bool) -> Result<T, RecvError> {
        loop {
            let settings = self.get_and_update();
            if condition(&settings) {
                return Ok(settings);
            }
            self.changed().await?;
        }
    }
}
