//! The API client of Image Cloud. It returns values and typed errors, never prints or exits, and depends on neither
//! the node nor the core crate.
//!
//! Create one [`Cluster`] and clone it into every task.
//!
//! | module | contents |
//! |---|---|
//! | [`api`] | single requests: node addresses, settings, leader discovery, the key-value store, membership |
//! | [`jobs`] | one image job from start to finish: announce, upload, retry |
//! | [`observe`] | a cluster overview and its events |
//! | [`keystore`] | the keys and records of this computer's users |
//! | [`selection`] | which cluster a command uses |

#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

#[macro_use(verbose)]
extern crate image_cloud_base;
#[cfg(test)]
extern crate self as image_cloud_client;

pub mod api;
pub mod jobs;
pub mod keystore;
pub mod latency;
pub mod observe;
mod sealed_file;
pub mod selection;
#[cfg(test)]
mod test_fixtures;

pub use api::{
    ClientCredentials, ClientError, ClientSettings, Cluster, KvLookupResult, KvWatchStream, LinkStatus,
    MEMBERSHIP_CHANGE_TIMEOUT, NetworkLinkFaults, NodeAddress, NodeRequestError, NodeStatusResult, ReadConsistency,
    SimulatedFailureTarget, UserRequestSigner, VersionedValue, confirmed_coordinator,
};
pub use jobs::{ImageOwnershipTerms, Job, JobAttempt, JobError, JobOutput, JobPlacementSource, JobSpec, JobTimes};
pub use sealed_file::{ImageAuditReport, SealedImageFile};
