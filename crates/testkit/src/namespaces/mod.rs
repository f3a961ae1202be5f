//! Simulates three distant machines on one host, each in its own network namespace. A userspace router (`router.c`)
//! forwards packets between them with a configurable delay and can disconnect them. The test runs on a control host
//! that has a low-latency link to every machine. HTTP and peer traffic is not on loopback, so nodes and clients use the
//! credential bundles from `cloud-node init`.
//!
//! The test binary re-executes itself in new network, mount and PID namespaces, which requires root or user namespaces.
//! The kernel removes the namespaces when their last process exits, so nothing is left on the host.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use image_cloud_base::config::secrets::{AdminToken, read_certificates};
use image_cloud_base::time::now;
use image_cloud_client::{ClientCredentials, ClientSettings, Cluster};
use image_cloud_protocol::status::ElectedCoordinator;
use serde_json::Value;

use crate::ld_preload::compiler;
use crate::program::{Process, Program};
use crate::signals::Signal;
use crate::wait::full_test_name;
use crate::{HOST_LOCK, wait_for};

pub const NODES: [u16; 3] = [1, 2, 3];

/// Host number of the control host, where the test runs.
const CONTROL_HOST: u16 = 4;

/// Environment variable that is set in the process running inside the namespaces.
const IN_NAMESPACE_ENV: &str = "CLOUD_TEST_INSIDE_NAMESPACES";

/// `unshare` flags to try in order: none for root, then a user namespace for other users, if the system allows it.
const UNSHARE_MODES: [&[&str]; 2] = [&[], &["--user", "--map-root-user"]];
const NAMESPACE_FLAGS: [&str; 6] = ["--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"];

/// Shell command that exercises every required kernel feature and tool.
const CAPABILITY_PROBE: &str = "mount -t tmpfs none /run && ip netns add trial && ip tuntap add cable mode tun \
                     && ip link set cable netns trial && ip -n trial link set lo up";

/// Minimum, default and maximum TCP buffer sizes, in bytes. Large enough for one connection to saturate a link with a
/// 100 ms delay.
const TCP_BUFFER_SIZES: &str = "4096 65536 33554432";

fn unshare(mode: &[&str]) -> Command {
    let mut command = Command::new("unshare");
    command.args(mode).args(NAMESPACE_FLAGS).stdin(Stdio::null());
    command
}

/// Returns `true` if this process is inside the namespaces and can create machines.
pub fn is_in_namespace() -> bool {
    std::env::var_os(IN_NAMESPACE_ENV).is_some()
}

/// Returns a command that re-executes this binary inside the namespaces, or the reason why namespaces are unavailable.
pub fn reexec_in_namespace(arguments: impl IntoIterator<Item = impl AsRef<OsStr>>) -> Result<Command, String> {
    let mut errors = Vec::new();
    for mode in UNSHARE_MODES {
        match unshare(mode).args(["sh", "-c", CAPABILITY_PROBE]).output() {
            Ok(output) if output.status.success() => {
                let mut command = unshare(mode);
                command.arg(std::env::current_exe().unwrap()).args(arguments).env(IN_NAMESPACE_ENV, "1");
                return Ok(command);
            }
            Ok(output) => errors.push(String::from_utf8_lossy(&output.stderr).trim().replace('\n', ", ")),
            Err(error) => errors.push(format!("cannot run unshare: {error}")),
        }
    }
    Err(errors.join("; "))
}

/// Runs test `name` of `module` inside the namespaces. Panics if they are unavailable.
pub fn run_test<F: Future<Output = ()>>(module: &str, name: &str, body: impl FnOnce() -> F) {
    let _shared = HOST_LOCK.blocking_read();
    run_in_namespace(module, name, body);
}

/// Like [`run_test`], but excludes all other tests. Use it for timing-sensitive tests.
pub fn run_test_exclusive<F: Future<Output = ()>>(module: &str, name: &str, body: impl FnOnce() -> F) {
    let _exclusive = HOST_LOCK.blocking_write();
    run_in_namespace(module, name, body);
}

fn run_in_namespace<F: Future<Output = ()>>(module: &str, name: &str, body: impl FnOnce() -> F) {
    if is_in_namespace() {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        return runtime.block_on(body());
    }
    let command = reexec_in_namespace([&*full_test_name(module, name), "--exact", "--nocapture"]);
    let output = command.expect("this test requires iproute2 and either root or user namespaces").output().unwrap();
    let log = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success() && log.contains("1 passed"), "{log}");
    print!("{log}");
}

fn run_checked(command: &mut Command) {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
}

pub(crate) fn ip(arguments: &str) {
    run_checked(Command::new("ip").args(arguments.split_whitespace()));
}

/// Returns a command that runs a program on one of the machines.
pub fn command_on(machine: u16, binary: impl AsRef<OsStr>, home: impl AsRef<Path>) -> Program {
    Program::at("ip", home).words(&format!("netns exec machine{machine}")).arg(binary)
}

/// Returns a machine's IP address.
pub fn address(machine: u16) -> String {
    format!("10.77.0.{machine}")
}

/// Returns a machine's hostname, which resolves through `/etc/hosts` after
/// [`NetworkNamespaceCluster::set_dns_records`].
pub fn hostname(machine: u16) -> String {
    format!("node-{machine}.example")
}

/// Three simulated machines, each running one node.
pub struct NetworkNamespaceCluster {
    home: tempfile::TempDir,
    /// Maps a machine to the host used for it in the configuration.
    host: fn(u16) -> String,
    /// The node binary.
    binary: PathBuf,
    router: Child,
    nodes: BTreeMap<u16, Process>,
}

impl NetworkNamespaceCluster {
    /// Creates machines with `delay` between them and starts a node on each. `extra_config` is appended to the
    /// configuration.
    pub fn start(delay: Duration, binary: &Path, extra_config: &str) -> NetworkNamespaceCluster {
        let mut cluster = NetworkNamespaceCluster::configure(delay, binary, extra_config, address);
        NODES.into_iter().for_each(|node| cluster.spawn(node));
        cluster
    }

    /// Like [`NetworkNamespaceCluster::start`], but does not start the nodes.
    pub fn configure(
        delay: Duration,
        binary: &Path,
        extra_config: &str,
        host: fn(u16) -> String,
    ) -> NetworkNamespaceCluster {
        let home = tempfile::tempdir().unwrap();
        let router = set_up_network(delay, home.path());
        let mut config = format!("data = {:?}\n", home.path().join("data"));
        for node in NODES {
            config += &format!("[[nodes]]\nid = {node}\nhttp = \"{}:8001\"\n", host(node));
        }
        fs::write(home.path().join("cluster.toml"), config + &crate::config::with_test_defaults(extra_config)).unwrap();
        let cluster = NetworkNamespaceCluster { home, host, binary: binary.to_owned(), router, nodes: BTreeMap::new() };
        Program::at(binary, &cluster.home).words("init --out secrets --config cluster.toml").run().expect_success();
        cluster
    }

    /// Makes these hostnames resolvable on all machines. Other lookups go to an unresponsive resolver and time out
    /// after 30 s.
    pub fn set_dns_records(&self, addresses: &[(u16, &str)]) {
        let hosts: String = addresses.iter().map(|(machine, ip)| format!("{ip} {}\n", hostname(*machine))).collect();
        for (file, text) in
            [("hosts", hosts), ("resolv.conf", "nameserver 10.77.0.99\noptions timeout:30 attempts:1\n".to_owned())]
        {
            let path = self.path(file);
            let is_new = !path.exists();
            // Overwrite in place: a process that saw an empty file would fall back to the resolver.
            let mut handle = File::options().create(true).write(true).truncate(false).open(&path).unwrap();
            handle.write_all(text.as_bytes()).unwrap();
            handle.set_len(text.len() as u64).unwrap();
            if is_new {
                run_checked(Command::new("mount").arg("--bind").arg(path).arg(format!("/etc/{file}")));
            }
        }
    }

    /// Changes the machine's IP address to 10.77.1.N.
    pub fn change_address(&self, machine: u16) {
        ip(&format!("-n machine{machine} addr flush dev cable{machine}"));
        ip(&format!("-n machine{machine} addr add 10.77.1.{machine}/16 dev cable{machine}"));
    }

    /// Starts a node.
    pub fn spawn(&mut self, node: u16) {
        let arguments = format!("{node} --config cluster.toml --secrets secrets/node-{node}");
        let process = command_on(node, &self.binary, &self.home).words(&arguments).log_to(&self.log_path(node)).spawn();
        assert!(self.nodes.insert(node, process).is_none(), "node {node} is already running");
    }

    /// Sends SIGKILL and waits for the node to exit.
    pub fn kill(&mut self, node: u16) {
        self.nodes.remove(&node).unwrap().kill();
    }

    /// Sends SIGTERM and returns how long the node took to exit.
    pub fn stop(&mut self, node: u16) -> Duration {
        let process = self.nodes.remove(&node).unwrap();
        let start = now();
        process.signal(Signal::TERM);
        assert!(process.wait().status.success(), "{}", self.read_log(node));
        now().since(start)
    }

    /// Returns a node's combined stdout and stderr.
    pub fn read_log(&self, node: u16) -> String {
        fs::read_to_string(self.log_path(node)).unwrap_or_default()
    }

    /// Disconnects exactly these machines, replacing any earlier faults. The control host can still reach every
    /// machine.
    pub fn disconnect(&mut self, machines: &[u16]) {
        self.set_link_faults(machines, &[]);
    }

    /// Drops large packets on exactly these machines' links, replacing any earlier faults.
    pub fn drop_large_packets(&mut self, machines: &[u16]) {
        self.set_link_faults(&[], machines);
    }

    fn set_link_faults(&mut self, disconnected: &[u16], low_mtu: &[u16]) {
        let bits = |machines: &[u16]| machines.iter().fold(0, |bits, machine| bits | 1 << machine);
        self.router.stdin.as_mut().unwrap().write_all(&[bits(disconnected), bits(low_mtu)]).unwrap();
    }

    fn urls(&self, nodes: &[u16]) -> Vec<String> {
        nodes.iter().map(|node| format!("https://{}:8001", (self.host)(*node))).collect()
    }

    fn path(&self, name: &str) -> PathBuf {
        self.home.path().join(name)
    }

    fn log_path(&self, node: u16) -> PathBuf {
        self.path(&format!("node-{node}.log"))
    }

    /// Runs the `client` binary on the control host against the given nodes.
    pub fn run_client(&self, nodes: &[u16], arguments: &[&str]) -> Output {
        let client = Program::new("client", self.operator_directory()).args(arguments);
        client
            .args(["--nodes", &self.urls(nodes).join(",")])
            .words("--ca ca.pem --admin-token-file admin.token")
            .output()
    }

    /// Creates a user's home directory containing only the cluster's CA certificate (`ca.pem`).
    pub fn create_home(&self, name: &str) -> PathBuf {
        let home = self.path(name);
        fs::create_dir(&home).unwrap();
        fs::copy(self.path("secrets/operator/ca.pem"), home.join("ca.pem")).unwrap();
        home
    }

    /// Runs the `client` binary in the user's home directory against one node.
    pub fn run_client_as(&self, name: &str, node: u16, arguments: &str) -> Output {
        self.run_client_with_defaults(name, &format!("{arguments} --ca ca.pem --nodes {}", (self.host)(node)))
    }

    /// Like [`run_client_as`](Self::run_client_as), but without node or CA arguments.
    pub fn run_client_with_defaults(&self, name: &str, arguments: &str) -> Output {
        Program::new("client", self.path(name)).words(arguments).output()
    }

    /// Puts the control host behind a gateway that limits each direction to `mbit` Mbit/s, with a queue of 100 ms.
    /// Both ends of its new connections use the congestion control algorithm `tcp`.
    pub fn limit_control_link(&self, mbit: u32, tcp: &str) {
        let host = address(CONTROL_HOST);
        for node in NODES {
            ip(&format!("-n machine{node} route add {host}/32 dev cable{node} congctl {tcp}"));
        }
        for command in [
            "netns add gateway",
            "link set control netns gateway",
            "link add wifi type veth peer name hotspot netns gateway",
            &format!("addr add {host}/32 dev wifi"),
            "link set wifi up",
            &format!("route add 10.77.0.0/16 via 10.78.0.1 dev wifi onlink congctl {tcp}"),
            "-n gateway addr add 10.78.0.1/32 dev hotspot",
            "-n gateway link set hotspot up",
            "-n gateway link set control up",
            "-n gateway route add 10.77.0.0/16 dev control",
            &format!("-n gateway route add {host}/32 dev hotspot"),
            "netns exec gateway sysctl net.ipv4.ip_forward=1",
        ] {
            ip(command);
        }
        for device in ["hotspot", "control"] {
            ip(&format!(
                "netns exec gateway tc qdisc add dev {device} root tbf rate {mbit}mbit burst 32k latency 100ms"
            ));
        }
    }

    /// The directory with the operator's credentials.
    pub fn operator_directory(&self) -> PathBuf {
        self.path("secrets/operator")
    }

    /// Creates a library client on the control host for the given nodes.
    pub fn library_client(&self, nodes: &[u16]) -> Cluster {
        let operator = self.operator_directory();
        let nodes = self.urls(nodes).iter().map(|url| url.parse().unwrap()).collect();
        let mut settings = ClientSettings::new(nodes, 1);
        let ca_certificates = read_certificates(&operator.join("ca.pem")).unwrap();
        let token = Some(AdminToken::read(&operator.join("admin.token")).unwrap());
        settings.credentials = ClientCredentials { authorities: ca_certificates, token, cluster: None };
        Cluster::new(settings).unwrap()
    }

    /// Waits until all three nodes are Active and agree on the coordinator.
    pub async fn wait_until_stable(&self) -> ElectedCoordinator {
        wait_for("all nodes are active", async || {
            let status: Value =
                serde_json::from_slice(&self.run_client(&NODES, &["status", "-o", "json"]).stdout).ok()?;
            let coordinator = &status["coordinator"];
            let agrees = |node: &Value| node["state"] == "active" && node["status"]["coordinator"] == *coordinator;
            let all_agree = status["nodes"].as_array()?.iter().all(agrees);
            all_agree.then(|| serde_json::from_value(coordinator.clone()).ok()).flatten()
        })
        .await
    }

    /// Waits until all three nodes have the same state hash.
    pub async fn wait_for_equal_replicas(&self) {
        wait_for("all replicas are equal", async || {
            let hash: Value = serde_json::from_slice(&self.run_client(&NODES, &["hash", "-o", "json"]).stdout).ok()?;
            let all_responded = hash["nodes"].as_array()?.iter().all(|node| node["hash"].is_string());
            (all_responded && hash["equal"] == true).then_some(())
        })
        .await;
    }
}

/// Creates the machines and the network between them. The router binary is built in `directory`.
fn set_up_network(delay: Duration, directory: &Path) -> Child {
    run_checked(Command::new("mount").args(["-t", "tmpfs", "none", "/run"]));
    ip("link set lo up");
    let binary = directory.join("router");
    compiler::build("namespaces/router.c", &[], &binary);
    let mut router = Command::new(&binary);
    router.arg(delay.as_millis().to_string()).args(NODES.map(|node| format!("cable{node}"))).arg("control");
    let mut router = router.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut ready_line = String::new();
    BufReader::new(router.stdout.take().unwrap()).read_line(&mut ready_line).unwrap();
    assert_eq!(ready_line, "ready\n", "the router failed to start");
    for node in NODES {
        ip(&format!("netns add machine{node}"));
        ip(&format!("link set cable{node} netns machine{node}"));
        ip(&format!("-n machine{node} addr add {}/16 dev cable{node}", address(node)));
        ip(&format!("-n machine{node} link set cable{node} txqueuelen 10000 up"));
        ip(&format!("-n machine{node} link set lo up"));
        let settings = "/proc/sys/net/ipv4/tcp_wmem /proc/sys/net/ipv4/tcp_rmem";
        command_on(node, "sh", directory)
            .args(["-c", &format!("echo {TCP_BUFFER_SIZES} | tee {settings}")])
            .run()
            .expect_success();
    }
    ip(&format!("addr add {}/16 dev control", address(CONTROL_HOST)));
    ip("link set control txqueuelen 10000 up");
    router
}

impl Drop for NetworkNamespaceCluster {
    fn drop(&mut self) {
        self.nodes.clear();
        let _ = self.router.kill();
        let _ = self.router.wait();
        if std::thread::panicking() {
            for node in NODES {
                eprintln!("--- node {node}\n{}", self.read_log(node));
            }
        }
    }
}
