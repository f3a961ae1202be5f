//! A load balancer process in front of the nodes. It has health checks, but no retries.

use std::fs;
use std::net::SocketAddr;
use std::process::{Child, Command};

use image_cloud_admin::node_runner::find_free_addresses;
use image_cloud_protocol::job::route;
use testkit::{TestCluster, wait_for};

use crate::scenarios::NodeCapacity;

const NOT_INSTALLED: &str = "cannot run the proxy; install HAProxy (`apt install haproxy`) and Traefik 3.6 or later \
                             (`micromamba install -c conda-forge traefik`), and add both to PATH";

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum ProxyKind {
    /// HAProxy's `leastconn`, untuned.
    LeastConn,
    /// The same, with each server's `maxconn` and `weight` set to its workers, so that jobs wait in one central queue.
    MaxConn,
    /// Traefik's `leasttime`, which weighs response time by open requests.
    LeastTime,
}

pub const PROXIES: [(ProxyKind, &str); 3] =
    [(ProxyKind::LeastConn, "leastconn"), (ProxyKind::MaxConn, "maxconn"), (ProxyKind::LeastTime, "leasttime")];

/// The process is killed on drop.
pub struct Proxy {
    process: Child,
    pub url: String,
}

/// Returns e.g. "HAProxy version 2.6.12, Traefik Version: 3.7.1".
pub fn versions() -> String {
    let first_words = |program, argument, count| {
        let output = Command::new(program).arg(argument).output().expect(NOT_INSTALLED);
        String::from_utf8_lossy(&output.stdout).split_whitespace().take(count).collect::<Vec<_>>().join(" ")
    };
    format!("{}, Traefik {}", first_words("haproxy", "-v", 3), first_words("traefik", "version", 2))
}

fn haproxy_config(address: SocketAddr, nodes: &[(SocketAddr, NodeCapacity)], has_limits: bool) -> String {
    // Two failed checks take 0.75 to 1 s, which is close to the time that our client needs to detect a silent node.
    let mut config = format!(
        "global\n  maxconn 400\n  nbthread 1\n\
         listen jobs\n  mode http\n  bind {address}\n  balance leastconn\n\
         \x20 timeout connect 1s\n  timeout client 60s\n  timeout server 60s\n\
         \x20 option httpchk GET {}\n  default-server check inter 250ms fall 2 rise 1\n",
        route::READYZ
    );
    for (address, NodeCapacity { workers, .. }) in nodes {
        let limits = if has_limits { format!(" maxconn {workers} weight {workers}") } else { String::new() };
        config += &format!("  server node-{} {address}{limits}\n", address.port());
    }
    config
}

fn traefik_config(nodes: &[(SocketAddr, NodeCapacity)]) -> String {
    let servers: Vec<String> = nodes.iter().map(|(address, _)| format!("{{url: 'http://{address}'}}")).collect();
    format!(
        "http:\n  routers:\n    all: {{rule: 'PathPrefix(`/`)', service: jobs}}\n  services:\n    jobs:\n      \
         loadBalancer:\n        strategy: leasttime\n        \
         healthCheck: {{path: {}, interval: 250ms, timeout: 500ms}}\n        servers: [{}]\n",
        route::READYZ,
        servers.join(", ")
    )
}

impl Proxy {
    /// Starts a proxy in the cluster's directory, and waits until it forwards requests.
    pub async fn start(kind: ProxyKind, cluster: &TestCluster, nodes: &[(SocketAddr, NodeCapacity)]) -> Proxy {
        let address = SocketAddr::from(([127, 0, 0, 1], find_free_addresses().unwrap().http.port()));
        let directory = cluster.directory();
        let mut command = if kind == ProxyKind::LeastTime {
            fs::write(directory.join("routes.yml"), traefik_config(nodes)).unwrap();
            let mut command = Command::new("traefik");
            command.args(["--global.checknewversion=false", "--global.sendanonymoususage=false"]);
            command.arg("--providers.file.filename=routes.yml").arg(format!("--entrypoints.web.address={address}"));
            command
        } else {
            fs::write(directory.join("haproxy.cfg"), haproxy_config(address, nodes, kind == ProxyKind::MaxConn))
                .unwrap();
            let mut command = Command::new("haproxy");
            command.args(["-db", "-f", "haproxy.cfg"]);
            command
        };
        let log_path = directory.join("proxy.log");
        let log = fs::File::create(&log_path).unwrap();
        command.current_dir(directory).stdout(log.try_clone().unwrap()).stderr(log);
        let mut proxy = Proxy { process: command.spawn().expect(NOT_INSTALLED), url: format!("http://{address}") };
        wait_for("the proxy forwards requests", async || {
            if let Some(status) = proxy.process.try_wait().unwrap() {
                panic!("the proxy exited with {status}:\n{}", fs::read_to_string(&log_path).unwrap());
            }
            testkit::http::get(&format!("{}{}", proxy.url, route::READYZ)).await.ok()?.error_for_status().ok()
        })
        .await;
        proxy
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        // An error means that the process has already exited.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
