//! Blob storage in a real SeaweedFS. Requires `weed`, curl, and binaries with the `s3` feature. `.ci/s3` provides them
//! and runs these tests.

#![cfg(target_os = "linux")]
#![allow(clippy::unwrap_used, reason = "tests and their helpers fail by panicking")]

mod faults;
mod fixture;
mod migration;
mod restore;
mod transfers;
