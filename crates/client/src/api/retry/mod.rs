//! The retry policy of all calls: wait at a live node, and fail over on silence.
//!
//! ```text
//!            0 ms          200 ms                  500 ms
//! node 1     request ─────────────────────────────────────────── stays open ──▶ cancelled
//!                          probe ───── no response ─┤
//! node 2                          probe ─ response  └─ same request ID ──▶ response
//! ```
//!
//! | module | contents |
//! |---|---|
//! | `call` | pure: when and where one call starts an attempt, backs off or gives up |
//! | `silence_detector` | pure: when to probe a node, and when it counts as silent |
//! | `budget` | pure: the token bucket that limits speculative attempts |
//! | `driver` | runs a call's attempts and timers |
//! | `monitor` | runs the probes, which all calls of a client share |
//! | `upload_body` | reports upload progress to the monitor and the call |
//!
//! A call that finishes within the probe interval sends no probe and spawns no task.

mod budget;
mod call;
mod driver;
mod monitor;
mod silence_detector;
mod upload_body;

pub(crate) use call::{CallFailure, Hedging, Recovery, RetryRules};
pub(crate) use driver::{JobHooks, RetryDriver, select_first};
pub(crate) use monitor::LivenessMonitor;
pub(crate) use silence_detector::{Liveness, NodeUrl};
pub(crate) use upload_body::{UploadProgress, upload_body};
