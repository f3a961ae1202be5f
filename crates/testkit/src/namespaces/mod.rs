//! Simulates three distant machines on one computer. Each has its own network. A router (`router.c`) delivers packets between them some
//! milliseconds later, and can pull their cables. The test runs at the *desk*, which has a short way to every machine. HTTP and node
//! traffic leave loopback, so nodes and clients use the bundles of `cloud-node init`.
//!
//! A program that needs machines runs itself again inside network, mount and process namespaces, as root or as a user who may make them.
//! The kernel removes the namespaces with their last process, so nothing stays on the computer.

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

/// The desk's number in the network.
const DESK: u16 = 4;

/// This variable is set in the process that runs inside the namespaces.
const INSIDE: &str = "CLOUD_TEST_INSIDE_NAMESPACES";

/// The flags by which `unshare` may make namespaces: none for root, and a user namespace for others, if the system allows that.
const WAYS: [&[&str]; 2] = [&[], &["--user", "--map-root-user"]];
const NAMESPACES: [&str; 6] = ["--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"];

/// Tries all that machines need of the kernel and of the tools.
const TRIAL: &str = "mount -t tmpfs none /run && ip netns add trial && ip tuntap add cable mode tun \
                     && ip link set cable netns trial && ip -n trial link set lo up";

/// The least, first and largest size of a TCP buffer, in bytes. They let one connection fill a link with a delay of 100 ms.
const BUFFERS: &str = "4096 65536 33554432";

fn unshare(way: &[&str]) -> Command {
    let mut command = Command::new("unshare");
    command.args(way).args(NAMESPACES).stdin(Stdio::null());
    command
}

/// Whether this process runs inside the namespaces, where it can make machines.
pub fn is_inside() -> bool {
    std::env::var_os(INSIDE).is_some()
}

/// Returns a command that runs this program again, inside the namespaces, with these arguments. The error says why the system allows no
/// namespaces.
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

/// Runs the test `name` of `module` inside the namespaces. Fails if the system allows none.
pub fn test<F: Future<Output = ()>>(module: &str, name: &str, body: impl FnOnce() -> F) {
    let _shared = MACHINE.blocking_read();
    run_inside(module, name, body);
}

/// Like [`test`], for a test that measures time: no other test runs meanwhile.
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

/// The IP address of a machine.
pub fn address(machine: u16) -> String {
    format!("10.77.0.{machine}")
}

/// The host name of a machine, which `/etc/hosts` resolves after [`Machines::know`].
pub fn name(machine: u16) -> String {
    format!("node-{machine}.example")
}

/// The machines, with a node on each.
pub struct Machines {
    home: tempfile::TempDir,
    /// Returns the host of a machine as the configuration names it.
    host: fn(u16) -> String,
    /// The program that runs as a node.
    program: PathBuf,
    router: Child,
    nodes: BTreeMap<u16, Child>,
}

impl Machines {
    /// Starts machines with this delay between them, and a node on each. `more` is added to the configuration.
    pub fn start(delay: Duration, program: &Path, more: &str) -> Machines {
        let mut machines = Machines::configure(delay, program, more, address);
        NODES.into_iter().for_each(|node| machines.spawn(node));
        machines
    }

    /// Like [`Machines::start`], but starts no node.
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

    /// From now on all machines can resolve these names. For other names they ask a resolver that does not answer for 30 s.
    pub fn know(&self, addresses: &[(u16, &str)]) {
        let hosts: String = addresses.iter().map(|(machine, ip)| format!("{ip} {}\n", name(*machine))).collect();
        for (file, text) in
            [("hosts", hosts), ("resolv.conf", "nameserver 10.77.0.99\noptions timeout:30 attempts:1\n".to_owned())]
        {
            let path = self.path(file);
            let is_new = !path.exists();
            // The file must never be empty in between: a program that reads it then would ask the resolver.
            let mut opened = File::options().create(true).write(true).truncate(false).open(&path).unwrap();
            opened.write_all(text.as_bytes()).unwrap();
            opened.set_len(text.len() as u64).unwrap();
            if is_new {
                done(Command::new("mount").arg("--bind").arg(path).arg(format!("/etc/{file}")));
            }
        }
    }

    /// Gives the machine another IP address, 10.77.1.N.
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

    /// kill -9.
    pub fn kill(&mut self, node: u16) {
        let mut child = self.nodes.remove(&node).unwrap();
        child.kill().unwrap();
        child.wait().unwrap();
    }

    /// SIGTERM. Returns how long the node took to end.
    pub fn stop(&mut self, node: u16) -> Duration {
        let mut child = self.nodes.remove(&node).unwrap();
        let begun = now();
        kill_process(Pid::from_child(&child), Signal::TERM).unwrap();
        assert!(child.wait().unwrap().success(), "{}", self.said(node));
        now().since(begun)
    }

    /// Everything that a node printed and logged.
    pub fn said(&self, node: u16) -> String {
        fs::read_to_string(self.log(node)).unwrap_or_default()
    }

    /// From now on the cables of exactly these machines are pulled. The desk still reaches all machines.
    pub fn pull(&mut self, machines: &[u16]) {
        self.disturb(machines, &[]);
    }

    /// From now on the cables of exactly these machines lose large packets, and no cable is pulled.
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

    /// Runs the `client` program at the desk, for these nodes.
    pub fn client(&self, nodes: &[u16], arguments: &[&str]) -> Output {
        let operator = self.path("secrets/operator");
        let mut client = Command::new(crate::paths::binary("client"));
        client.args(arguments).args(["--nodes", &self.urls(nodes).join(",")]).arg("--ca").arg(operator.join("ca.pem"));
        client.arg("--admin-token-file").arg(operator.join("admin.token"));
        client.env_remove("RUST_LOG").stdin(Stdio::null()).output().unwrap()
    }

    /// Makes a home directory for a user who has the cluster's certificate (`ca.pem`), and no other file of it.
    pub fn home_of(&self, name: &str) -> PathBuf {
        let home = self.path(name);
        fs::create_dir(&home).unwrap();
        fs::copy(self.path("secrets/operator/ca.pem"), home.join("ca.pem")).unwrap();
        home
    }

    /// Runs the `client` program in that home directory, for one node.
    pub fn client_of(&self, name: &str, node: u16, arguments: &str) -> Output {
        let home = self.path(name);
        let mut client = Command::new(crate::paths::binary("client"));
        client.args(arguments.split_whitespace()).args(["--ca", "ca.pem", "--nodes", &(self.host)(node)]);
        client.env_clear().env("HOME", &home).current_dir(home).stdin(Stdio::null()).output().unwrap()
    }

    /// Like [`client_of`](Self::client_of), for a user who names neither a node nor a file.
    pub fn client_at_home(&self, name: &str, arguments: &str) -> Output {
        let home = self.path(name);
        let mut client = Command::new(crate::paths::binary("client"));
        client.args(arguments.split_whitespace()).env_clear().env("HOME", &home).current_dir(home);
        client.stdin(Stdio::null()).output().unwrap()
    }

    /// Opens the client library at the desk, for these nodes.
    pub fn users(&self, nodes: &[u16]) -> Cluster {
        let operator = self.path("secrets/operator");
        let nodes = self.urls(nodes).iter().map(|url| url.parse().unwrap()).collect();
        let mut settings = ClientSettings::new(nodes, 1);
        let authorities = read_certificates(&operator.join("ca.pem")).unwrap();
        let token = Some(AdminToken::read(&operator.join("admin.token")).unwrap());
        settings.credentials = ClientCredentials { authorities, token, cluster: None };
        Cluster::new(settings).unwrap()
    }

    /// Waits until all three are Active and follow the same coordinator.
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

    /// Waits until all three hold the same state.
    pub async fn replicas_are_equal(&self) {
        wait_for("all replicas are equal", async || {
            let hash: Value = serde_json::from_slice(&self.client(&NODES, &["hash", "-o", "json"]).stdout).ok()?;
            let all = hash["nodes"].as_array()?.iter().all(|node| node["hash"].is_string());
            (all && hash["equal"] == true).then_some(())
        })
        .await;
    }
}

/// Makes the machines and the network between them. Builds the router's program in `directory`.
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
