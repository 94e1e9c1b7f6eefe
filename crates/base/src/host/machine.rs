//! Recognizes whether a data directory is still the same directory on the machine on which it last ran. Restarts, new
//! addresses and rescheduled pods never count as another machine.

use std::collections::BTreeSet;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::clock;
use crate::datadir::DataDir;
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
    /// The SMBIOS UUID, which a hypervisor replaces even if a clone keeps its addresses. Only root can read it.
    pub product_uuid: Option<String>,
    /// When the directory `server` was created, in Unix milliseconds. No tool can preserve this when it copies files.
    pub created_ms: Option<u64>,
}

impl MachineIdentity {
    #[must_use]
    pub fn observe(data: &DataDir, advertise_host: Option<&str>) -> Self {
        let created = std::fs::metadata(data.server()).and_then(|found| found.created());
        let created_ms = created.ok().map(clock::unix_millis).filter(|ms| *ms > 0);
        if container_runtime().is_some() {
            return Self { place: advertise_host.unwrap_or_default().to_owned(), created_ms, ..Self::default() };
        }
        let read = |path: &Path| std::fs::read_to_string(path).ok().map(|text| text.trim().to_owned());
        // Without sysfs, the machine ID decides.
        let interfaces = std::fs::read_dir("/sys/class/net").into_iter().flatten().flatten().map(|entry| entry.path());
        let cards = interfaces.filter(|path| path.join("device").exists());
        let cards: BTreeSet<String> = cards.filter_map(|path| read(&path.join("address"))).collect();
        // A container has no physical network card, and its host's UUID changes when it is rescheduled.
        let uuid = if cards.is_empty() { None } else { read(Path::new("/sys/class/dmi/id/product_uuid")) };
        Self {
            place: data.root().display().to_string(),
            // The host name is no substitute, because a container with an init process gets a new name when recreated.
            machine_id: read(Path::new("/etc/machine-id")).unwrap_or_default(),
            cards,
            product_uuid: uuid.map(|uuid| uuid.to_ascii_lowercase()),
            created_ms,
        }
    }

    /// Returns an identity that no real machine has.
    #[must_use]
    pub fn unknown() -> Self {
        Self { place: "(unknown)".to_owned(), ..Self::default() }
    }

    #[must_use]
    pub fn is_same(&self, other: &Self) -> bool {
        fn differ<T: PartialEq>(one: Option<T>, other: Option<T>) -> bool {
            one.zip(other).is_some_and(|(one, other)| one != other)
        }
        let has_cards = !self.cards.is_empty() && !other.cards.is_empty();
        self.place == other.place
            && !differ(self.created_ms, other.created_ms)
            && !differ(self.product_uuid.as_ref(), other.product_uuid.as_ref())
            && if has_cards { !self.cards.is_disjoint(&other.cards) } else { self.machine_id == other.machine_id }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn machine(place: &str, id: &str, cards: &str) -> MachineIdentity {
        let cards = cards.chars().map(String::from).collect();
        MachineIdentity { place: place.into(), machine_id: id.into(), cards, ..MachineIdentity::default() }
    }

    #[test]
    fn network_cards_take_precedence_over_the_machine_id() {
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
        assert!(!MachineIdentity::unknown().is_same(&MachineIdentity::default()));
    }

    #[test]
    fn copy_with_the_same_path_and_addresses_is_another_machine() {
        let with = |uuid: Option<&str>, created_ms| MachineIdentity {
            product_uuid: uuid.map(String::from),
            created_ms,
            ..machine("/data", "1", "a")
        };
        for (other, is_same) in [
            (with(Some("u"), Some(5)), true),
            (with(None, None), true),
            (with(Some("v"), Some(5)), false),
            (with(Some("u"), Some(6)), false),
        ] {
            assert_eq!(with(Some("u"), Some(5)).is_same(&other), is_same, "{other:?}");
        }
    }
}
