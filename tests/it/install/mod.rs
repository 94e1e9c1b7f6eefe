//! Installing, on Debians that are booted for the purpose: the script, the package, the unit, the role for Ansible, the
//! container image, and every command of README.md.

mod ansible;
mod container;
mod disasters;
mod environment;
pub mod machine;
mod package;
mod readme;
mod rke1;
mod rke2;
mod script;
mod service;
mod unprivileged;
