//! `quorate server` supervises a real etcd: the launch tests.

pub mod bootstrap;
mod child_life;
mod client_urls;
mod command_line;
mod compatible;
mod configuration;
mod container;
mod discovery;
mod embedded;
mod empty_values;
mod faults;
mod frozen_disk;
mod guidance;
mod health;
mod heartbeat;
mod hints;
mod mistakes;
mod monitoring;
mod programs;
mod reload;
mod secrets;
mod start;
mod tasks;
mod token;
mod token_table;
mod user;
mod waiting;
