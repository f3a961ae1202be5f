//! Image Cloud: a cluster that locks images to the people you name.
//!
//! # Layout
//!
//! Lowest layer first: a module imports only from rows above its own. The compiler enforces this table between crates, and
//! `tests/model/imports.rs` within them. This crate re-exports the modules of all others, so `image_cloud::raft` is the folder `raft` in
//! `crates/node`. A **pure** module has neither a clock nor I/O.
//!
//! | crate | folder | what it is | may import |
//! |---|---|---|---|
//! | base | [`id`], [`time`], [`scheduling`], [`signals`] | newtypes; the only reader of clocks; thread classes; Ctrl-C | one another |
//! | base | [`protocol`] | every serialized type, and the codec | `id`, `time` |
//! | base | [`core`] | **pure** protocol rules: `step(now, input) -> effects` | `protocol` and above |
//! | base | [`identity`] | **pure** users' keys: signed requests, and data sealed to one reader | `protocol` and above |
//! | base | [`config`] | files and secrets: who is in the cluster, with which numbers | `protocol` and above |
//! | image | [`image`] | **pure** image work: bytes in, bytes or a typed error out | `protocol` and above |
//! | node | [`raft`] | the only folder that names the Raft library | everything above |
//! | node | [`transport`] | both ends of the node protocol | the same |
//! | node | [`node`] | one running node: thin actors around the cores, and its services | everything above |
//! | node | [`http`] | inbound routes, by caller | `node` and above |
//! | node | [`upkeep`] | commands for the files of a stopped node | `node` and above |
//! | node | [`daemon`] | the process: start, composition, stand-by, stop | everything above |
//! | client | [`client`] | the library for callers of a cluster; prints nothing | `base`, `image` |
//! | client | [`peers`] | transfer of pictures between the machines of two people | `client` and above |
//! | client | [`runner`] | nodes as processes: started, watched, restarted, stopped | `client` and above |
//! | client | [`pages`] | web pages for the user of this machine, served on loopback | `runner` and above |
//! | this one | [`demo`] | the load generator: record → statistics → report | everything above |
//!
//! The programs are in `src/bin/`. Each program is thin: it reads the arguments, calls this library and prints the result.

pub mod demo;

pub use image_cloud_base::{config, core, id, identity, protocol, scheduling, signals, time};
pub use image_cloud_client::{client, pages, peers, runner};
pub use image_cloud_image as image;
pub use image_cloud_node::{daemon, http, node, raft, transport, upkeep};
