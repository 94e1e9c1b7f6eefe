//! Locates the real etcd binaries that tests run, and runs a test against each supported minor version.

use std::path::PathBuf;
use std::process::Command;
use std::sync::LazyLock;

use quorate_base::version::EtcdVersion;
use quorate_plan::etcd_choice;

use super::{skip, target};

/// Returns the minor version that quorate chooses for a new cluster, among the versions that a release embeds.
pub fn minor_of_new_clusters() -> &'static str {
    static MINOR: LazyLock<String> = LazyLock::new(|| {
        let pins = include_str!("../../../packaging/etcd.lock").lines();
        let pinned = pins.filter_map(|line| line.strip_prefix("go.etcd.io/etcd/server/v3 v")?.split(' ').next());
        let embedded: Vec<EtcdVersion> = pinned.map(|version| version.parse().unwrap()).collect();

        etcd_choice::preferred(&embedded, None).unwrap().minor_text()
    });
    &MINOR
}

/// An installed etcd of one minor version.
#[derive(Clone, Debug)]
pub struct Etcd {
    pub minor: &'static str,
    pub dir: PathBuf,
}

impl Etcd {
    /// Returns the etcd of this minor version from `target/etcd`. Skips the test and returns `None` if it is missing.
    pub fn find(minor: &'static str) -> Option<Self> {
        let found = Self::installed(minor);
        if found.is_none() {
            skip(&format!("etcd {minor} is not in target/etcd (make matrix fetches it)"));
        }
        found
    }

    /// Returns a release of etcd 3.5 that is older than the pinned release, and has known security flaws.
    pub fn outdated() -> Option<Self> {
        Self::find("outdated").map(|etcd| Self { minor: "3.5", ..etcd })
    }

    /// Returns the etcd for tests that do not depend on the version. It has the minor version in `QUORATE_TEST_ETCD`,
    /// or else the version that new clusters get.
    pub fn usual() -> Self {
        static MINOR: LazyLock<String> = LazyLock::new(|| {
            let chosen = std::env::var("QUORATE_TEST_ETCD").unwrap_or_default();
            if chosen.trim().is_empty() { minor_of_new_clusters().to_owned() } else { chosen.trim().to_owned() }
        });

        Self::installed(&MINOR).unwrap_or_else(|| panic!("etcd {} is not in target/etcd: run `make test-etcd`", *MINOR))
    }

    fn installed(minor: &'static str) -> Option<Self> {
        let dir = target().join("etcd").join(minor);
        (dir.join("etcd").exists() && dir.join("etcdctl").exists()).then_some(Self { minor, dir })
    }

    pub fn binary(&self) -> PathBuf {
        self.dir.join("etcd")
    }

    pub fn version(&self) -> String {
        let output = Command::new(self.binary()).arg("--version").output().unwrap();
        String::from_utf8_lossy(&output.stdout).lines().next().unwrap().replace("etcd Version: ", "")
    }
}

/// Generates a test for each supported minor version from a function in the `cases` module, as in
/// `matrix!(name: v3_5)`. The tiers use the given version. The other tests are ignored, and `make soak` runs them.
///
/// With `matrix!(name: usual)`, the tiers run a further test, `name::usual`, on [`Etcd::usual`].
#[macro_export]
macro_rules! matrix {
    ($($name:ident: $version:ident),+ $(,)?) => {$(
        mod $name { $crate::matrix!(@versions $version, super::cases::$name); }
    )+};
    (@versions $chosen:ident, $case:path) => {
        $crate::matrix!(@if_usual $chosen, $case);
        $crate::matrix!(@ignore_unless $chosen v3_4, fn v3_4() { $crate::kit::Etcd::find("3.4").inspect($case); });
        $crate::matrix!(@ignore_unless $chosen v3_5, fn v3_5() { $crate::kit::Etcd::find("3.5").inspect($case); });
        $crate::matrix!(@ignore_unless $chosen v3_6, fn v3_6() { $crate::kit::Etcd::find("3.6").inspect($case); });
        $crate::matrix!(@ignore_unless $chosen v3_7, fn v3_7() { $crate::kit::Etcd::find("3.7").inspect($case); });
    };
    (@if_usual usual, $case:path) => { #[test] fn usual() { $case(&$crate::kit::Etcd::usual()); } };
    (@if_usual $chosen:ident, $case:path) => {};
    (@ignore_unless all $version:ident, $test:item) => { #[test] $test };
    (@ignore_unless v3_4 v3_4, $test:item) => { #[test] $test };
    (@ignore_unless v3_5 v3_5, $test:item) => { #[test] $test };
    (@ignore_unless v3_6 v3_6, $test:item) => { #[test] $test };
    (@ignore_unless v3_7 v3_7, $test:item) => { #[test] $test };
    (@ignore_unless usual $version:ident, $test:item) => {
        #[test]
        #[ignore = "a particular version of etcd: make soak-versions"]
        $test
    };
    (@ignore_unless $chosen:ident $version:ident, $test:item) => {
        // A mistyped version must not compile, because all four tests would be ignored.
        const _: fn() = $chosen;
        #[test]
        #[ignore = "another version of etcd: make soak-versions"]
        $test
    };
}

/// Generates a test for each supported minor version from a function in this module. The full run has all of them.
#[macro_export]
macro_rules! on_every_etcd {
    ($name:ident) => {
        mod $name { $crate::matrix!(@versions all, super::$name); }
    };
}
