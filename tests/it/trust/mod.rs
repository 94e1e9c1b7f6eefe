//! Whom a cluster trusts if an organization supplies its CAs, and where its secrets may appear.

mod handshakes;
mod imported;
pub mod organization;
mod secrets;

use crate::kit::Node;

/// Runs `quorate certificate rotate-ca` with `args`, and returns what it has printed.
#[track_caller]
pub fn rotate(node: &Node, args: &[&str]) -> String {
    let ran = node.quorate(&[&["certificate", "rotate-ca"], args].concat());
    format!("{}{}", ran.succeeds(), ran.err)
}

/// Returns the messages of the server's warnings with this code.
pub fn warnings(node: &Node, code: quorate_base::error::ErrorCode) -> String {
    let status = node.status_json();
    let all = status["warnings"].as_array().unwrap().iter();
    all.filter(|warning| warning["code"] == code.name()).map(|warning| warning["message"].as_str().unwrap()).collect()
}
