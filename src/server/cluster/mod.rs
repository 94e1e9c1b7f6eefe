//! What a running server does for its cluster. `service` describes the cluster to others.
//!
//! | concern | files |
//! |---|---|
//! | a server joins | `founders` before there is a cluster; `check`, `join`, `promotion`, `timing` |
//! | where the others are | `publish`, `directory`; `roster` also lists the stopped servers of a shared database |
//! | how they are | `view` keeps what one `look` at all of them has found |
//! | whose data counts | `ask` asks the others, `survey` answers them; `lives` notices a reset elsewhere, `corruption` a member that differs |

pub mod ask;
pub mod check;
pub mod corruption;
pub mod directory;
pub mod error;
pub mod founders;
pub mod join;
pub mod lives;
pub mod look;
pub mod promotion;
pub mod publish;
pub mod roster;
pub mod service;
pub mod survey;
pub mod timing;
pub mod view;
