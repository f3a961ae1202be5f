//! Benchmarks a node that stores its blobs in SeaweedFS: download speed against curl, and memory during transfers.

#![allow(clippy::unwrap_used, reason = "benchmarks fail by panicking")]

mod support;

use std::path::PathBuf;
use std::process::ExitCode;

use support::{arg_or, describe_machine, format_verdict, print_help_if_requested, quantile};
use testkit::namespaces::{is_in_namespace, reexec_in_namespace};
use testkit::s3::TransferFixture;

const HELP: &str = "\
Usage: cargo bench --features s3 --bench s3 -- [OPTIONS]

Requires SeaweedFS (`weed`), curl, iproute2, and either root or user namespaces.

  --program PATH   cloud-node binary to measure [default: the one that cargo builds]
  --rounds N       downloads through the node, and from the store [default: 30]";

const BLOBS: usize = 10;
const BLOB_MIB: usize = 64;

#[tokio::main]
async fn main() -> ExitCode {
    if print_help_if_requested(HELP) {
        return ExitCode::SUCCESS;
    }
    testkit::require_linux("this benchmark");
    if !is_in_namespace() {
        let mut command = reexec_in_namespace(std::env::args().skip(1)).expect("cannot create a network namespace");
        return if command.status().unwrap().success() { ExitCode::SUCCESS } else { ExitCode::FAILURE };
    }
    println!("{}", describe_machine());
    let binary: PathBuf = arg_or("--program", env!("CARGO_BIN_EXE_cloud-node").into());
    let mut fixture = TransferFixture::start(&binary, BLOBS, BLOB_MIB << 20).await;

    fixture.upload_all().await;
    let after_uploads = fixture.memory_growth_mib();
    fixture.download_all().await;
    let growth = fixture.memory_growth_mib();
    println!(
        "Peak memory growth: {after_uploads:.0} MiB after {BLOBS} concurrent uploads of {BLOB_MIB} MiB, {growth:.0} MiB \
         after as many downloads; {}",
        format_verdict("200 MiB", || growth <= 200.0)
    );

    let rounds: usize = arg_or("--rounds", 30);
    let (mut node_speeds, mut direct_speeds) = (Vec::new(), Vec::new());
    for index in (0..BLOBS).cycle().take(rounds) {
        direct_speeds.push(BLOB_MIB as f64 / fixture.time_direct_download(index).await.as_secs_f64());
        node_speeds.push(BLOB_MIB as f64 / fixture.time_node_download(index).await.as_secs_f64());
    }
    let (node, direct) = (quantile(&node_speeds, 0.5), quantile(&direct_speeds, 0.5));
    println!(
        "Download through a node: {node:.0} MiB/s, from the store: {direct:.0} MiB/s, ratio: {:.2} (median of {rounds}); {}",
        node / direct,
        format_verdict("0.5", || node / direct >= 0.5)
    );
    ExitCode::SUCCESS
}
