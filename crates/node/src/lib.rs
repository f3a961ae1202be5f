//! A cluster node. Start reading at [`actor`].
//!
//! The modules are listed from the lowest layer to the highest:
//!
//! | Module | Contents |
//! |---|---|
//! | `supervisor`, `pause`, `panic_injection` | Detecting a broken or paused node; panics for tests |
//! | [`raft`], [`transport`] | Consensus and the log store; TLS connections between nodes |
//! | [`state`], [`data_dir`], [`cluster_upgrade`] | State shared across threads; the data directory; raising the cluster version |
//! | [`jobs`] | The image job queue and its worker threads |
//! | [`actor`] | The node actor, which drives the pure cores |
//! | [`services`] | The ledger, rights, users, membership and blobs, as the HTTP handlers call them |
//! | [`http`], [`offline`] | The HTTP API; offline commands such as `init` and `restore` |
//! | [`daemon`] | Process startup, wiring and shutdown |
//!
//! The *ledger* is the state that Raft replicates. The *pure cores* are the state machines of the core crate, which do
//! no I/O.

#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

#[macro_use(verbose)]
extern crate image_cloud_base;

pub mod actor;
mod cluster_upgrade;
mod console;
pub mod daemon;
pub mod data_dir;
pub mod http;
pub mod jobs;
pub mod offline;
mod panic_injection;
mod pause;
pub mod raft;
pub mod services;
mod state;
mod supervisor;
pub mod transport;
