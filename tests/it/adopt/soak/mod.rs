//! The slow scenarios of `make soak-adopt`, with real clients, real packages, passwords and kills.

mod advice;
mod hand_written;
mod kills;
mod kubeadm;
mod passwords;
mod patroni;
mod pauses;
