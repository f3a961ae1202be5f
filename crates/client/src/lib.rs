//! The client side of Image Cloud. It returns values and typed errors, never prints or exits, and depends on neither
//! the node nor the core crate.
//!
//! Create one [`Cluster`] and clone it into every task.
//!
//! | module | contents |
//! |---|---|
//! | [`api`] | single requests: node addresses, settings, leader discovery, the key-value store, membership |
//! | [`jobs`] | one image job from start to finish: announce, upload, retry |
//! | [`observe`] | a cluster overview and its events |
//! | [`keystore`] | users' keys, leases and image catalog on this machine |
//! | [`sharing`] | register, seal, offer, view and lease images |
//! | [`p2p`] | image transfers between users' machines |
//! | [`node_runner`] | a supervisor for local node processes |
//! | [`joining`] | create a cluster on several computers, and join it with a code |
//! | [`web`] | the dashboard and the gallery, served on loopback |

#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

#[macro_use(verbose)]
extern crate image_cloud_base;

pub mod api;
pub mod connect;
pub mod jobs;
pub mod joining;
pub mod keystore;
pub mod latency;
pub mod limits;
pub mod node_runner;
pub mod observe;
pub mod p2p;
pub mod selection;
pub mod sharing;
pub mod web;

pub use api::{
    ClientCredentials, ClientError, ClientSettings, Cluster, KvLookupResult, KvWatchStream, LinkStatus,
    MEMBERSHIP_CHANGE_TIMEOUT, NetworkLinkFaults, NodeAddress, NodeRequestError, NodeStatusResult, ReadConsistency,
    SimulatedFailureTarget, UserRequestSigner, VersionedValue, confirmed_coordinator,
};
pub use jobs::{ImageOwnershipTerms, Job, JobAttempt, JobError, JobOutput, JobPlacementSource, JobSpec, JobTimes};
pub use sharing::{SealedImageFile, audit};
