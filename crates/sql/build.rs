//! Generates the messages and services of the etcd API from the `.proto` files.

#[allow(clippy::disallowed_methods, reason = "a build script cannot use the environment module")]
fn main() -> std::io::Result<()> {
    const INTERFACES: [&str; 3] = ["src/api/etcd.proto", "src/api/lock.proto", "src/api/election.proto"];
    for interface in INTERFACES {
        println!("cargo::rerun-if-changed={interface}");
    }
    let out = std::env::var_os("OUT_DIR").map_or_default(std::path::PathBuf::from);
    tonic_prost_build::configure()
        .build_client(false)
        // Keys and values are reference-counted `Bytes`, so passing them on does not copy them.
        .bytes(".")
        .file_descriptor_set_path(out.join("etcd.bin"))
        .compile_protos(&INTERFACES, &["src/api"])
}
