//! Blob storage in a real SeaweedFS. Requires `weed` and curl; `.ci/s3` installs SeaweedFS and runs these tests.

mod faults;
mod fixture;
mod migration;
mod transfers;
