//! Locates the real etcd binaries that tests run, and runs a test against each supported minor version.

use std::path::PathBuf;
use std::process::Command;

use super::{skip, target};

/// An installed etcd of one minor version.
#[derive(Clone, Debug)]
pub struct Etcd {
    pub minor: &'static str,
    pub dir: PathBuf,
}

impl Etcd {
    /// Returns the etcd of this minor version from `target/etcd`. Skips the test and returns `None` if it is missing.
    pub fn find(minor: &'static str) -> Option<Self> {
        let dir = target().join("etcd").join(minor);
        if dir.join("etcd").exists() && dir.join("etcdctl").exists() {
            return Some(Self { minor, dir });
        }
        skip(&format!("etcd {minor} is not in target/etcd (make matrix fetches it)"));
        None
    }

    /// Returns a release of etcd 3.5 that is older than the pinned release, and has known security flaws.
    pub fn outdated() -> Option<Self> {
        Self::find("outdated").map(|etcd| Self { minor: "3.5", ..etcd })
    }

    /// Returns the default etcd, for tests that do not depend on the version.
    pub fn usual() -> Self {
        ["3.5", "3.4", "3.6", "3.7"]
            .into_iter()
            .find_map(Self::find)
            .expect("no etcd at all in target/etcd: run `make matrix`")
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
/// `matrix!(name: v3_6)`. The full run uses the given version. The other tests are ignored, and `make soak` runs them.
#[macro_export]
macro_rules! matrix {
    ($($name:ident: $version:ident),+ $(,)?) => {$(
        mod $name { $crate::matrix!(@versions $version, super::cases::$name); }
    )+};
    (@versions $chosen:ident, $case:path) => {
        $crate::matrix!(@ignore_unless $chosen v3_4, fn v3_4() { $crate::kit::Etcd::find("3.4").inspect($case); });
        $crate::matrix!(@ignore_unless $chosen v3_5, fn v3_5() { $crate::kit::Etcd::find("3.5").inspect($case); });
        $crate::matrix!(@ignore_unless $chosen v3_6, fn v3_6() { $crate::kit::Etcd::find("3.6").inspect($case); });
        $crate::matrix!(@ignore_unless $chosen v3_7, fn v3_7() { $crate::kit::Etcd::find("3.7").inspect($case); });
    };
    (@ignore_unless all $version:ident, $test:item) => { #[test] $test };
    (@ignore_unless v3_4 v3_4, $test:item) => { #[test] $test };
    (@ignore_unless v3_5 v3_5, $test:item) => { #[test] $test };
    (@ignore_unless v3_6 v3_6, $test:item) => { #[test] $test };
    (@ignore_unless v3_7 v3_7, $test:item) => { #[test] $test };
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
