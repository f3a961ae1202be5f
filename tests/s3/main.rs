//! Blob storage in a real SeaweedFS. Requires `weed` and curl; `.ci/s3` installs SeaweedFS and runs these tests.

#![cfg(all(feature = "s3", target_os = "linux"))]
#![allow(clippy::unwrap_used, reason = "tests and their helpers fail by panicking")]

mod faults;
mod fixture;
mod migration;
mod transfers;
