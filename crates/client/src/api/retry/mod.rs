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
//! | `budget` | pure: the token bucket that limits extra copies of requests |
//! | `transfers` | pure: the progress of each upload and download, which feeds the detector and the window |
//! | `window` | pure: which uploads start, and which wait for the link |
//! | `driver` | runs a call's attempts and timers |
//! | `monitor` | runs the transfer tracker and its probes, which all calls of a client share |
//! | `upload`, `upload_body` | report a request's progress to the monitor |
//! | `link_status` | the public summary of the transfers |
//!
//! A call without an upload that finishes within the probe interval sends no probe and spawns no task.

mod budget;
mod call;
mod driver;
mod link_status;
mod monitor;
mod silence_detector;
mod transfers;
mod upload;
mod upload_body;
mod window;

pub(crate) use call::{CallFailure, Hedging, Recovery, RetryRules};
pub(crate) use driver::{RetryDriver, UploadHooks, select_first};
pub use link_status::LinkStatus;
pub(crate) use monitor::LivenessMonitor;
pub(crate) use silence_detector::{Liveness, NodeUrl};
pub(crate) use upload::{CONNECTION_LIMIT, Transfer, Upload};
pub(crate) use window::Demand;
