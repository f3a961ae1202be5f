//! An HAProxy process in front of a test cluster. It has health checks, but no weights and no retries.

use std::fs;
use std::net::SocketAddr;
use std::process::{Child, Command};

use image_cloud_base::protocol::job::route;
use image_cloud_client::node_runner::find_free_addresses;
use testkit::{TestCluster, wait_for};
use tokio::net::TcpStream;

const NOT_INSTALLED: &str = "cannot run haproxy; install it (Debian: `apt install haproxy`) and add it to PATH";

/// The process is killed on drop.
pub struct Haproxy {
    process: Child,
    address: SocketAddr,
}

/// Returns e.g. "HAProxy version 2.6.12".
pub fn version() -> String {
    let output = Command::new("haproxy").arg("-v").output().expect(NOT_INSTALLED);
    String::from_utf8_lossy(&output.stdout).split_whitespace().take(3).collect::<Vec<_>>().join(" ")
}

impl Haproxy {
    /// Starts HAProxy with the given `balance` algorithm and waits until it listens.
    pub async fn start(cluster: &TestCluster, algorithm: &str) -> Haproxy {
        let address = SocketAddr::from(([127, 0, 0, 1], find_free_addresses().unwrap().http.port()));
        // Two failed checks take 0.75 to 1 s, which is close to the time that our client needs to detect a silent node.
        let mut config = format!(
            "global\n  maxconn 400\n  nbthread 1\n\
             listen jobs\n  mode http\n  bind {address}\n  balance {algorithm}\n\
             \x20 timeout connect 1s\n  timeout client 60s\n  timeout server 60s\n\
             \x20 option httpchk GET {}\n  default-server check inter 250ms fall 2 rise 1\n",
            route::READYZ
        );
        for id in cluster.running() {
            config += &format!("  server node-{id} {}\n", cluster.http_address(id));
        }
        let (config_path, log_path) =
            (cluster.directory().join("haproxy.cfg"), cluster.directory().join("haproxy.log"));
        fs::write(&config_path, config).unwrap();
        let mut command = Command::new("haproxy");
        command.arg("-db").arg("-f").arg(config_path).stderr(fs::File::create(&log_path).unwrap());
        let mut haproxy = Haproxy { process: command.spawn().expect(NOT_INSTALLED), address };
        wait_for("HAProxy listens", async || {
            if let Some(status) = haproxy.process.try_wait().unwrap() {
                panic!("haproxy exited with {status}:\n{}", fs::read_to_string(&log_path).unwrap());
            }
            TcpStream::connect(address).await.ok()
        })
        .await;
        haproxy
    }

    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }
}

impl Drop for Haproxy {
    fn drop(&mut self) {
        // An error means that the process has already exited.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
