//! Windows takes two seconds to refuse a connection. These tests imitate that by dropping all TCP resets.

use std::net::{SocketAddr, TcpListener};
use std::process::Command;
use std::time::Duration;

use image_cloud_core::failure_detector::PortProbeOutcome;
use image_cloud_node::transport::probe;
use testkit::namespaces;

#[test]
#[cfg_attr(not(debug_assertions), ignore = "needs a debug build")]
fn closed_local_port_is_refused_without_a_reset() {
    namespaces::run_test(module_path!(), "closed_local_port_is_refused_without_a_reset", async || {
        let setup = "ip link set lo up && nft 'add table inet slow; \
                     add chain inet slow output { type filter hook output priority 0; }; \
                     add rule inet slow output tcp flags & rst == rst drop'";
        assert!(Command::new("sh").args(["-c", setup]).status().unwrap().success(), "this test requires nftables");
        let timeout = Duration::from_secs(10);
        let closed: SocketAddr = "127.0.0.1:8001".parse().unwrap();
        assert_eq!(probe(&closed.into(), timeout).await, PortProbeOutcome::Refused);

        let client = testkit::binary_paths::binary("client");
        let output = Command::new(client).args(["--nodes", "http://127.0.0.1:8001", "get", "color"]).output().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(stderr.contains("refused"), "{stderr}");

        let _listener = TcpListener::bind("0.0.0.0:8001").unwrap();
        assert_eq!(probe(&closed.into(), timeout).await, PortProbeOutcome::Connected);
    });
}
