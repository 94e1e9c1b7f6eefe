//! Summarizes the keys that one revision has changed.

/// The maximum number of keys that are listed for one revision.
const MAX_LISTED_KEYS: usize = 100;

/// What happened to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ChangeKind {
    Deleted,
    Created,
    Updated,
}

impl ChangeKind {
    #[must_use]
    pub const fn word(self) -> &'static str {
        match self {
            Self::Deleted => "deleted",
            Self::Created => "created",
            Self::Updated => "updated",
        }
    }
}

/// The selected keys that one revision has changed in the same way.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ChangedKeys {
    pub count: u64,
    /// The first keys, in the order in which they were written.
    pub keys: Vec<Vec<u8>>,
    /// The lowest key.
    pub first: Vec<u8>,
    /// The highest key.
    pub last: Vec<u8>,
}

impl ChangedKeys {
    pub fn add(&mut self, key: &[u8]) {
        if self.count == 0 || key < self.first.as_slice() {
            key.clone_into(&mut self.first);
        }
        if key > self.last.as_slice() {
            key.clone_into(&mut self.last);
        }
        if self.keys.len() < MAX_LISTED_KEYS {
            self.keys.push(key.to_vec());
        }
        self.count += 1;
    }
}
