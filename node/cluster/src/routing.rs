//! Connects to a sandbox, given an id or a token: on this node, or through one tunnel to another.
//!
//!   edge ─▶ dialer ─┬─ this node ───▶ local ─▶ runner
//!                   └─ another one ─▶ its tunnel ─▶ its local

pub mod activity;
pub mod dialer;
pub mod directory;
pub mod forward;
pub mod key_uses;
pub mod local;
pub mod logins;
pub mod tunnel;
