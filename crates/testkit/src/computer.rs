//! A computer with its own home directory, for tests of `cloud-node create` and `join`.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};

use image_cloud_protocol::join::CODE_PREFIX;

use crate::binary_paths::binary;
use crate::namespaces::{command_on, ip};
use crate::program::{CommandOutcome, Process, Program};
use crate::signals::Signal;
use crate::wait::eventually;

pub struct Computer {
    home: tempfile::TempDir,
    /// Its network namespace, or `None` for this machine's loopback interface.
    machine: Option<u16>,
    node: Option<Process>,
}

impl Computer {
    /// Creates a computer whose nodes use TLS on loopback, with `extra_config` as the rest of their configuration.
    pub fn on_loopback(extra_config: &str) -> Computer {
        let computer = Computer { home: tempfile::tempdir().unwrap(), machine: None, node: None };
        let config = format!("[http]\ntls = \"always\"\n{extra_config}");
        fs::write(computer.path("cluster.toml"), crate::config::with_test_defaults(&config)).unwrap();
        computer
    }

    /// Creates computers with these addresses, on one switch. Must run inside [`crate::namespaces::run_test`].
    pub fn on_lan<const N: usize>(addresses: [&str; N]) -> [Computer; N] {
        assert!(Command::new("mount").args(["-t", "tmpfs", "none", "/run"]).status().unwrap().success());
        ip("link add switch up type bridge");
        std::array::from_fn(|index| {
            let machine = index as u16;
            ip(&format!("netns add machine{machine}"));
            ip(&format!("link add port{machine} up master switch type veth peer name eth0 netns machine{machine}"));
            ip(&format!("-n machine{machine} link set lo up"));
            ip(&format!("-n machine{machine} link set eth0 up"));
            let computer = Computer { home: tempfile::tempdir().unwrap(), machine: Some(machine), node: None };
            computer.set_address(addresses[index]);
            computer
        })
    }

    /// Replaces the computer's address, as a new DHCP lease does.
    pub fn set_address(&self, address: &str) {
        let machine = self.machine.unwrap();
        ip(&format!("-n machine{machine} -4 address flush dev eth0"));
        // Announce the address, as a DHCP client does.
        let announce = "echo 1 > /proc/sys/net/ipv4/conf/eth0/arp_notify";
        command_on(machine, "sh", &self.home).args(["-c", announce]).run().expect_success();
        ip(&format!("-n machine{machine} link set eth0 down"));
        ip(&format!("-n machine{machine} address add {address}/24 dev eth0"));
        ip(&format!("-n machine{machine} link set eth0 up"));
    }

    /// Adds an interface that leads nowhere, such as a container bridge or another network.
    pub fn add_interface(&self, name: &str, address: &str) {
        self.ip(&format!("link add {name} up type veth peer name {name}-end"));
        self.ip(&format!("link set {name}-end up"));
        self.ip(&format!("address add {address}/24 dev {name}"));
    }

    /// Runs `ip` on this computer.
    pub fn ip(&self, arguments: &str) {
        ip(&format!("-n machine{} {arguments}", self.machine.unwrap()));
    }

    /// Returns the addresses at which this computer listens on `port`.
    pub fn listeners(&self, port: u16) -> Vec<String> {
        let command = command_on(self.machine.unwrap(), "ss", &self.home);
        let text = command.args(["-Hltn", &format!("sport = :{port}")]).run().expect_success();
        text.lines().filter_map(|line| Some(line.split_whitespace().nth(3)?.split_once(':')?.0.to_owned())).collect()
    }

    pub fn path(&self, name: impl AsRef<Path>) -> PathBuf {
        self.home.path().join(name)
    }

    fn command(&self, line: &str) -> Program {
        let Some(machine) = self.machine else { return Program::new(line, &self.home) };
        let (name, arguments) = line.split_once(' ').unwrap_or((line, ""));
        command_on(machine, binary(name), &self.home).words(arguments)
    }

    /// Runs a command line such as `client 1 5`, with `input` on stdin.
    pub fn run(&self, line: &str, input: &str) -> CommandOutcome {
        self.command(line).input(input).run()
    }

    /// Repeats a command until it succeeds, and returns its output.
    #[track_caller]
    pub fn retry(&self, line: &str) -> String {
        eventually(line, || Some(self.run(line, "")).filter(|outcome| outcome.code == Some(0))).stdout
    }

    /// Starts a background process with a command line such as `cloud-node join`, after killing the previous one.
    pub fn start(&mut self, line: &str, input: &str) {
        self.start_command(self.command(line).input(input));
    }

    /// Like [`start`](Self::start), but the process is killed once it has created, renamed or removed `changes` files.
    pub fn start_until(&mut self, changes: usize, line: &str, input: &str) {
        let environment = [
            ("WATCHED_ROOT", self.home.path().to_owned()),
            ("CLOUD_DATA", self.path("data")),
            ("KILL_AFTER", changes.to_string().into()),
        ];
        let command = self.command(line).preload(&[crate::ld_preload::file_io_library()]);
        self.start_command(command.envs(environment).input(input));
    }

    fn start_command(&mut self, command: Program) {
        self.kill();
        let [stdout, stderr] = ["stdout", "log"].map(|name| File::create(self.path(name)).unwrap());
        self.node = Some(command.stdout(stdout).stderr(stderr).spawn());
    }

    pub fn kill(&mut self) {
        self.node = None;
    }

    /// Presses Ctrl-C.
    pub fn interrupt(&self) {
        self.node.as_ref().unwrap().signal(Signal::INT);
    }

    pub fn log(&self) -> String {
        fs::read_to_string(self.path("log")).unwrap_or_default()
    }

    #[track_caller]
    pub fn wait_for_log(&self, text: &str) {
        eventually(text, || self.log().contains(text).then_some(()));
    }

    /// Waits for the join code of `cloud-node create`.
    pub fn wait_for_code(&self) -> String {
        eventually("the code is printed", || {
            let stdout = fs::read_to_string(self.path("stdout")).ok()?;
            stdout
                .split_inclusive('\n')
                .find(|line| line.starts_with(CODE_PREFIX) && line.ends_with('\n'))
                .map(str::to_owned)
        })
    }

    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.node.as_mut().unwrap().exit_status()
    }

    pub fn wait_for_exit(&mut self) -> Option<i32> {
        eventually("the node exits", || self.exit_status()).code()
    }
}

impl Drop for Computer {
    fn drop(&mut self) {
        self.kill();
        if std::thread::panicking() {
            eprintln!("--- computer {:?}\n{}", self.machine, self.log());
        }
    }
}
