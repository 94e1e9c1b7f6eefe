//! Recognizes whether a data directory is still on the machine on which it last ran. Restarts, new addresses and
//! rescheduled pods never count as another machine.

use std::collections::BTreeSet;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::host::container::container_runtime;

/// Where a server runs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MachineIdentity {
    /// The path of the data directory or, in a container, the advertised host name.
    pub place: String,
    pub machine_id: String,
    /// The MAC addresses of the network cards. A cloned virtual machine gets new addresses, but may keep its ID.
    pub cards: BTreeSet<String>,
}

impl MachineIdentity {
    #[must_use]
    pub fn observe(data_dir: &Path, advertise_host: Option<&str>) -> Self {
        if container_runtime().is_some() {
            return Self { place: advertise_host.unwrap_or_default().to_owned(), ..Self::default() };
        }
        // Without sysfs, the machine ID decides.
        let interfaces = std::fs::read_dir("/sys/class/net").into_iter().flatten().flatten().map(|entry| entry.path());
        let cards = interfaces.filter(|path| path.join("device").exists());
        let cards = cards.filter_map(|path| std::fs::read_to_string(path.join("address")).ok());
        Self {
            place: data_dir.display().to_string(),
            // The host name is no substitute, because a container with an init process gets a new name when recreated.
            machine_id: std::fs::read_to_string("/etc/machine-id").unwrap_or_default().trim().to_owned(),
            cards: cards.map(|address| address.trim().to_owned()).collect(),
        }
    }

    #[must_use]
    pub fn is_same(&self, other: &Self) -> bool {
        let has_cards = !self.cards.is_empty() && !other.cards.is_empty();
        self.place == other.place
            && if has_cards { !self.cards.is_disjoint(&other.cards) } else { self.machine_id == other.machine_id }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn network_cards_take_precedence_over_the_machine_id() {
        let machine = |place: &str, id: &str, cards: &str| MachineIdentity {
            place: place.into(),
            machine_id: id.into(),
            cards: cards.chars().map(String::from).collect(),
        };
        for (other, is_same) in [
            (machine("/data", "1", "bc"), true),
            (machine("/data", "2", "a"), true),
            (machine("/data", "1", ""), true),
            (machine("/data", "1", "c"), false),
            (machine("/data", "2", ""), false),
            (machine("/copy", "1", "ab"), false),
        ] {
            assert_eq!(machine("/data", "1", "ab").is_same(&other), is_same, "{other:?}");
        }
    }
}
