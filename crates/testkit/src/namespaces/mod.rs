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
use image_cloud_base::protocol::status::Leadership;
use image_cloud_base::time::now;
use image_cloud_client::{ClientCredentials, ClientSettings, Cluster};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::interposer::compiler;
use crate::wait::full_name;
use crate::{MACHINE, wait_for};

pub const NODES: [u16; 3] = [1, 2, 3];

/// Host number of the control host, where the test runs.
const DESK: u16 = 4;

/// Environment variable that is set in the process running inside the namespaces.
const INSIDE: &str = "CLOUD_TEST_INSIDE_NAMESPACES";

/// `unshare` flags to try in order: none for root, then a user namespace for other users, if the system allows it.
const WAYS: [&[&str]; 2] = [&[], &["--user", "--map-root-user"]];
const NAMESPACES: [&str; 6] = ["--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"];

/// Shell command that exercises every required kernel feature and tool.
const TRIAL: &str = "mount -t tmpfs none /run && ip netns add trial && ip tuntap add cable mode tun \
                     && ip link set cable netns trial && ip -n trial link set lo up";

/// Minimum, default and maximum TCP buffer sizes, in bytes. Large enough for one connection to saturate a link with a
/// 100 ms delay.
const BUFFERS: &str = "4096 65536 33554432";

fn unshare(way: &[&str]) -> Command {
    let mut command = Command::new("unshare");
    command.args(way).args(NAMESPACES).stdin(Stdio::null());
    command
}

/// Returns `true` if this process is inside the namespaces and can create machines.
pub fn is_inside() -> bool {
    std::env::var_os(INSIDE).is_some()
}

/// Returns a command that re-executes this binary inside the namespaces, or the reason why namespaces are unavailable.
pub fn again(arguments: impl IntoIterator<Item = impl AsRef<OsStr>>) -> Result<Command, String> {
    let mut why = Vec::new();
    for way in WAYS {
        match unshare(way).args(["sh", "-c", TRIAL]).output() {
            Ok(output) if output.status.success() => {
                let mut again = unshare(way);
                again.arg(std::env::current_exe().unwrap()).args(arguments).env(INSIDE, "1");
                return Ok(again);
            }
            Ok(output) => why.push(String::from_utf8_lossy(&output.stderr).trim().replace('\n', ", ")),
            Err(error) => why.push(format!("cannot run unshare: {error}")),
        }
    }
    Err(why.join("; "))
}

/// Runs test `name` of `module` inside the namespaces. Panics if they are unavailable.
pub fn test<F: Future<Output = ()>>(module: &str, name: &str, body: impl FnOnce() -> F) {
    let _shared = MACHINE.blocking_read();
    run_inside(module, name, body);
}

/// Like [`test`], but excludes all other tests. Use it for timing-sensitive tests.
pub fn test_alone<F: Future<Output = ()>>(module: &str, name: &str, body: impl FnOnce() -> F) {
    let _exclusive = MACHINE.blocking_write();
    run_inside(module, name, body);
}

fn run_inside<F: Future<Output = ()>>(module: &str, name: &str, body: impl FnOnce() -> F) {
    if is_inside() {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        return runtime.block_on(body());
    }
    let command = again([&*full_name(module, name), "--exact", "--nocapture"]);
    let output = command.expect("this test needs root or user namespaces, and iproute2").output().unwrap();
    let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success() && printed.contains("1 passed"), "{printed}");
    print!("{printed}");
}

fn done(command: &mut Command) {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
}

fn ip(arguments: &str) {
    done(Command::new("ip").args(arguments.split_whitespace()));
}

/// Returns a command that runs a program on one of the machines.
pub fn on(machine: u16, program: impl AsRef<Path>) -> Command {
    let mut command = Command::new("ip");
    command.args(["netns", "exec", &format!("machine{machine}")]).arg(program.as_ref());
    command
}

/// Returns a machine's IP address.
pub fn address(machine: u16) -> String {
    format!("10.77.0.{machine}")
}

/// Returns a machine's hostname, which resolves through `/etc/hosts` after [`Machines::know`].
pub fn name(machine: u16) -> String {
    format!("node-{machine}.example")
}

/// Three simulated machines, each running one node.
pub struct Machines {
    home: tempfile::TempDir,
    /// Maps a machine to the host used for it in the configuration.
    host: fn(u16) -> String,
    /// The node binary.
    program: PathBuf,
    router: Child,
    nodes: BTreeMap<u16, Child>,
}

impl Machines {
    /// Creates machines with `delay` between them and starts a node on each. `more` is appended to the configuration.
    pub fn start(delay: Duration, program: &Path, more: &str) -> Machines {
        let mut machines = Machines::configure(delay, program, more, address);
        NODES.into_iter().for_each(|node| machines.spawn(node));
        machines
    }

    /// Like [`Machines::start`], but does not start the nodes.
    pub fn configure(delay: Duration, program: &Path, more: &str, host: fn(u16) -> String) -> Machines {
        let home = tempfile::tempdir().unwrap();
        let router = connect(delay, home.path());
        let mut config = format!("data = {:?}\n", home.path().join("data"));
        for node in NODES {
            config += &format!("[[nodes]]\nid = {node}\nhttp = \"{}:8001\"\n", host(node));
        }
        fs::write(home.path().join("cluster.toml"), config + more).unwrap();
        let machines = Machines { home, host, program: program.to_owned(), router, nodes: BTreeMap::new() };
        let mut init = Command::new(program);
        init.args(["init", "--out"]).arg(machines.path("secrets"));
        done(init.arg("--config").arg(machines.path("cluster.toml")));
        machines
    }

    /// Makes these hostnames resolvable on all machines. Other lookups go to an unresponsive resolver and time out
    /// after 30 s.
    pub fn know(&self, addresses: &[(u16, &str)]) {
        let hosts: String = addresses.iter().map(|(machine, ip)| format!("{ip} {}\n", name(*machine))).collect();
        for (file, text) in
            [("hosts", hosts), ("resolv.conf", "nameserver 10.77.0.99\noptions timeout:30 attempts:1\n".to_owned())]
        {
            let path = self.path(file);
            let is_new = !path.exists();
            // Overwrite in place: a process that saw an empty file would fall back to the resolver.
            let mut opened = File::options().create(true).write(true).truncate(false).open(&path).unwrap();
            opened.write_all(text.as_bytes()).unwrap();
            opened.set_len(text.len() as u64).unwrap();
            if is_new {
                done(Command::new("mount").arg("--bind").arg(path).arg(format!("/etc/{file}")));
            }
        }
    }

    /// Changes the machine's IP address to 10.77.1.N.
    pub fn renumber(&self, machine: u16) {
        ip(&format!("-n machine{machine} addr flush dev cable{machine}"));
        ip(&format!("-n machine{machine} addr add 10.77.1.{machine}/16 dev cable{machine}"));
    }

    /// Starts a node.
    pub fn spawn(&mut self, node: u16) {
        let log = File::options().create(true).append(true).open(self.log(node)).unwrap();
        let mut command = on(node, &self.program);
        command.arg(node.to_string()).arg("--config").arg(self.path("cluster.toml"));
        command.arg("--secrets").arg(self.path("secrets").join(format!("node-{node}")));
        command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log);
        assert!(self.nodes.insert(node, command.spawn().unwrap()).is_none(), "node {node} was running");
    }

    /// Sends SIGKILL and waits for the node to exit.
    pub fn kill(&mut self, node: u16) {
        let mut child = self.nodes.remove(&node).unwrap();
        child.kill().unwrap();
        child.wait().unwrap();
    }

    /// Sends SIGTERM and returns how long the node took to exit.
    pub fn stop(&mut self, node: u16) -> Duration {
        let mut child = self.nodes.remove(&node).unwrap();
        let begun = now();
        kill_process(Pid::from_child(&child), Signal::TERM).unwrap();
        assert!(child.wait().unwrap().success(), "{}", self.said(node));
        now().since(begun)
    }

    /// Returns a node's combined stdout and stderr.
    pub fn said(&self, node: u16) -> String {
        fs::read_to_string(self.log(node)).unwrap_or_default()
    }

    /// Disconnects exactly these machines, replacing any earlier faults. The control host can still reach every
    /// machine.
    pub fn pull(&mut self, machines: &[u16]) {
        self.disturb(machines, &[]);
    }

    /// Drops large packets on exactly these machines' links, replacing any earlier faults.
    pub fn lose_large_packets(&mut self, machines: &[u16]) {
        self.disturb(&[], machines);
    }

    fn disturb(&mut self, pulled: &[u16], narrow: &[u16]) {
        let bits = |machines: &[u16]| machines.iter().fold(0, |bits, machine| bits | 1 << machine);
        self.router.stdin.as_mut().unwrap().write_all(&[bits(pulled), bits(narrow)]).unwrap();
    }

    fn urls(&self, nodes: &[u16]) -> Vec<String> {
        nodes.iter().map(|node| format!("https://{}:8001", (self.host)(*node))).collect()
    }

    fn path(&self, name: &str) -> PathBuf {
        self.home.path().join(name)
    }

    fn log(&self, node: u16) -> PathBuf {
        self.path(&format!("node-{node}.log"))
    }

    /// Runs the `client` binary on the control host against the given nodes.
    pub fn client(&self, nodes: &[u16], arguments: &[&str]) -> Output {
        let operator = self.path("secrets/operator");
        let mut client = Command::new(crate::paths::binary("client"));
        client.args(arguments).args(["--nodes", &self.urls(nodes).join(",")]).arg("--ca").arg(operator.join("ca.pem"));
        client.arg("--admin-token-file").arg(operator.join("admin.token"));
        client.env_remove("RUST_LOG").stdin(Stdio::null()).output().unwrap()
    }

    /// Creates a user's home directory containing only the cluster's CA certificate (`ca.pem`).
    pub fn home_of(&self, name: &str) -> PathBuf {
        let home = self.path(name);
        fs::create_dir(&home).unwrap();
        fs::copy(self.path("secrets/operator/ca.pem"), home.join("ca.pem")).unwrap();
        home
    }

    /// Runs the `client` binary in the user's home directory against one node.
    pub fn client_of(&self, name: &str, node: u16, arguments: &str) -> Output {
        let home = self.path(name);
        let mut client = Command::new(crate::paths::binary("client"));
        client.args(arguments.split_whitespace()).args(["--ca", "ca.pem", "--nodes", &(self.host)(node)]);
        client.env_clear().env("HOME", &home).current_dir(home).stdin(Stdio::null()).output().unwrap()
    }

    /// Like [`client_of`](Self::client_of), but without node or CA arguments.
    pub fn client_at_home(&self, name: &str, arguments: &str) -> Output {
        let home = self.path(name);
        let mut client = Command::new(crate::paths::binary("client"));
        client.args(arguments.split_whitespace()).env_clear().env("HOME", &home).current_dir(home);
        client.stdin(Stdio::null()).output().unwrap()
    }

    /// Creates a library client on the control host for the given nodes.
    pub fn users(&self, nodes: &[u16]) -> Cluster {
        let operator = self.path("secrets/operator");
        let nodes = self.urls(nodes).iter().map(|url| url.parse().unwrap()).collect();
        let mut settings = ClientSettings::new(nodes, 1);
        let authorities = read_certificates(&operator.join("ca.pem")).unwrap();
        let token = Some(AdminToken::read(&operator.join("admin.token")).unwrap());
        settings.credentials = ClientCredentials { authorities, token, cluster: None };
        Cluster::new(settings).unwrap()
    }

    /// Waits until all three nodes are Active and agree on the coordinator.
    pub async fn settled(&self) -> Leadership {
        wait_for("all nodes are active", async || {
            let status: Value = serde_json::from_slice(&self.client(&NODES, &["status", "-o", "json"]).stdout).ok()?;
            let coordinator = &status["coordinator"];
            let agrees = |node: &Value| node["state"] == "active" && node["status"]["coordinator"] == *coordinator;
            let all = status["nodes"].as_array()?.iter().all(agrees);
            all.then(|| serde_json::from_value(coordinator.clone()).ok()).flatten()
        })
        .await
    }

    /// Waits until all three nodes have the same state hash.
    pub async fn replicas_are_equal(&self) {
        wait_for("all replicas are equal", async || {
            let hash: Value = serde_json::from_slice(&self.client(&NODES, &["hash", "-o", "json"]).stdout).ok()?;
            let all = hash["nodes"].as_array()?.iter().all(|node| node["hash"].is_string());
            (all && hash["equal"] == true).then_some(())
        })
        .await;
    }
}

/// Creates the machines and the network between them. The router binary is built in `directory`.
fn connect(delay: Duration, directory: &Path) -> Child {
    done(Command::new("mount").args(["-t", "tmpfs", "none", "/run"]));
    ip("link set lo up");
    let program = directory.join("router");
    compiler::build("machines/router.c", &[], &program);
    let mut router = Command::new(&program);
    router.arg(delay.as_millis().to_string()).args(NODES.map(|node| format!("cable{node}"))).arg("desk");
    let mut router = router.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut said = String::new();
    BufReader::new(router.stdout.take().unwrap()).read_line(&mut said).unwrap();
    assert_eq!(said, "ready\n", "the router between the machines did not start");
    for node in NODES {
        ip(&format!("netns add machine{node}"));
        ip(&format!("link set cable{node} netns machine{node}"));
        ip(&format!("-n machine{node} addr add {}/16 dev cable{node}", address(node)));
        ip(&format!("-n machine{node} link set cable{node} txqueuelen 10000 up"));
        ip(&format!("-n machine{node} link set lo up"));
        let settings = "/proc/sys/net/ipv4/tcp_wmem /proc/sys/net/ipv4/tcp_rmem";
        done(on(node, "sh").args(["-c", &format!("echo {BUFFERS} | tee {settings}")]));
    }
    ip(&format!("addr add {}/16 dev desk", address(DESK)));
    ip("link set desk txqueuelen 10000 up");
    router
}

impl Drop for Machines {
    fn drop(&mut self) {
        for child in self.nodes.values_mut().chain([&mut self.router]) {
            let _ = child.kill();
            let _ = child.wait();
        }
        if std::thread::panicking() {
            for node in NODES {
                eprintln!("--- node {node}\n{}", self.said(node));
            }
        }
    }
}
